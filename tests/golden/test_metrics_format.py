"""Stored metrics and chart data keep their meaning."""

import json
import shutil
from pathlib import Path

import pytest

from zrun.cli.main import main
from zrun.client import registry
from zrun.coordinator.jobs.series import FILE, Series
from zrun.core.run_dir import RunFolder

HERE = Path(__file__).parent / "metrics-1"


@pytest.mark.parametrize("kind", ["csv", "jsonl"])
def test_the_export_is_unchanged(kind, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    registry.register("golden-000000", "golden", shutil.copytree(HERE, tmp_path / "golden-000000"))
    assert main(["metrics", "golden", "--format", kind]) == 0
    assert capsys.readouterr().out == (HERE / f"export.{kind}").read_text()


def test_the_charts_are_unchanged():
    then = json.loads((HERE / FILE).read_text())
    now = Series(RunFolder(HERE), None).to_dict()
    assert {key: now[key] for key in then} == then
