"""The requests that `zrun doctor` sends to a coordinator. Its checks are tested in tests/doctor."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from zrun.cli.main import main
from zrun.core.run_dir import RunFolder


@pytest.mark.parametrize(("given", "folder"), [([], ""), (["--run-dir", "/shared/runs"], "/shared/runs")])
def test_nodes_are_not_asked_for_a_folder_of_this_machine(
    make_run: Callable[..., RunFolder],
    coordinator: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    given: list[str],
    folder: str,
) -> None:
    """Where it is not there, or belongs to somebody else, each node would be told as broken."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ZRUN_TOKEN", "secret")
    fake = coordinator(make_run("gpt2-0000aa"))
    fake.answers["POST examine"] = {"nodes": {}, "silent": ["a"]}
    assert main(["doctor", "--nodes", "--coordinator", fake.address, *given]) == 1
    assert fake.told == [("examine", {"python": "", "workdir": "", "folder": folder})]
