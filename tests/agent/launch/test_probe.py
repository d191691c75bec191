"""The `zrun doctor` probes, run on this machine."""

import json
import os
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from zrun.agent.launch import probe
from zrun.agent.launch.disk_probe import probe_directory
from zrun.agent.launch.probe import probe_node
from zrun.cli.main import main
from zrun.core.errors import Exit


def test_a_folder_is_written_to_and_left_as_it_was(tmp_path: Path) -> None:
    found = probe_directory(tmp_path / "runs" / "of" / "nobody")
    assert found["folder"] == str(tmp_path)
    assert found["write_bytes_s"] > 0
    assert found["locks"] == {"flock": True, "posix": True}
    assert list(tmp_path.iterdir()) == []


def test_a_disk_that_jobs_write_to_is_not_filled_by_the_trial(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda handle: sizes.append(os.fstat(handle).st_size))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=8 << 20))
    assert probe_directory(tmp_path)["free_bytes"] == 8 << 20
    assert max(sizes) <= 1 << 20


def test_an_unresponsive_python_is_reported_briefly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stuck = tmp_path / "python"
    stuck.write_text("#!/bin/sh\nexec sleep 60\n")
    stuck.chmod(0o755)
    monkeypatch.setattr(probe, "_WITHIN_S", 0.1)
    found = probe_node(str(stuck), "/", "")
    assert found["python"] == {"path": str(stuck), "problem": "no answer within 0 s"}
    assert found["disk"] == {}, "nobody named a folder"


def test_a_python_without_torch_is_reported_without_failing(tmp_path: Path) -> None:
    bare = tmp_path / "python"
    bare.write_text(f'#!/bin/sh\nexec {sys.executable} -S -I "$@"\n')
    bare.chmod(0o755)
    facts = probe_node(str(bare), str(tmp_path), str(tmp_path))
    assert "No module named 'torch'" in facts["python"]["problem"]
    assert facts["python"]["version"] == sys.version.split()[0]
    assert probe_node("/nowhere/python", "/", str(tmp_path))["python"]["problem"]


def test_doctor_reports_this_machine_as_text_and_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code = main(["doctor", "--run-dir", str(tmp_path), "--json"])
    found = json.loads(capsys.readouterr().out)
    assert found["healthy"] is (code == Exit.DONE)
    assert {one["subject"] for one in found["findings"]} == {
        "python",
        "gpus",
        "shm",
        "limits",
        "ptrace",
        "ports",
        "disk",
        "system",
    }
    assert found["facts"][""]["python"]["torch"]
    assert "collectives" in [one["feature"] for one in found["hooks"]]


def test_doctor_for_nodes_needs_a_coordinator(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("ZRUN_COORDINATOR", raising=False)
    assert main(["doctor", "--nodes"]) == Exit.WRONG_USE
    assert "--coordinator URL" in capsys.readouterr().err
