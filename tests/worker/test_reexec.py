"""Scripts that call exec to run themselves again, or to run another program."""

import sys
from pathlib import Path
from typing import Any

import pytest
from tests.worker.stage import Stage

from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.worker.reexec import add_zrun_to_path, wrap_command

PYTHON = "/venv/bin/python"
WORKER = ["-m", "zrun.worker"]


@pytest.mark.parametrize(
    ("before", "program"),
    [
        ([PYTHON], ["train.py", "-m", "x"]),
        ([PYTHON, "-u", "-X", "dev", "-Wignore", "-OO"], ["train.py"]),
        ([PYTHON, "--check-hash-based-pycs", "always", "-uW", "error"], ["-m", "train", "--lr", "1"]),
        (["numactl", "-N", "0", "/venv/bin/python3", "-u"], ["train.py"]),
    ],
)
def test_a_command_line_that_runs_a_script_runs_it_through_the_worker(before: list[str], program: list[str]) -> None:
    path = PYTHON if before[0] == PYTHON else "/usr/bin/numactl"
    assert wrap_command(path, [*before, *program], PYTHON) == [*before, *WORKER, *program]


def test_a_command_line_of_the_worker_itself_is_left_as_it_is() -> None:
    line = [PYTHON, "-u", *WORKER, "train.py"]
    assert wrap_command(PYTHON, line, PYTHON) == line


@pytest.mark.parametrize(
    "line",
    [
        ["bash", "-c", "x"],
        [PYTHON, "-c", "print()", "x"],
        [PYTHON, "-"],
        [PYTHON],
        ["/other/bin/python", "t.py"],
        [],
        [PYTHON, "-uI", "t.py"],
        [PYTHON, "-E", "t.py"],
    ],
)
def test_other_programs_are_not_touched(line: list[str]) -> None:
    assert wrap_command(line[0] if line else "x", line, PYTHON) is None


def test_a_script_that_runs_itself_again_is_still_watched(stage: Stage) -> None:
    stage.script("""
        import os, sys
        if "AGAIN" not in os.environ:
            os.environ["AGAIN"] = "1"
            os.execv(sys.executable, [sys.executable, *sys.argv])
        print("hello", *sys.argv[1:])
    """)
    assert stage.run("train.py", "a", "b") == 0, stage.story()
    assert stage.out() == "hello a b\n"
    state = stage.heartbeat().read()
    assert (state.phase, state.flags & Flag.REPLACED) == (Phase.DONE, Flag(0))


@pytest.mark.long
def test_a_program_that_cannot_be_watched_is_named_in_a_warning(stage: Stage) -> None:
    stage.script("import os\nos.execvp('sh', ['sh', '-c', 'echo hello'])")
    assert stage.run("train.py") == 0, stage.story()
    assert Flag.REPLACED in stage.heartbeat().read().flags
    (warning,) = stage.notes("warning")
    assert "sh replaces this process" in warning["message"]


@pytest.mark.long
def test_a_program_that_is_not_there_replaces_nothing(stage: Stage) -> None:
    stage.script("""
        import os
        try:
            os.execv("/nowhere", ["x"])
        except FileNotFoundError as error:
            print(error)
    """)
    assert stage.run("train.py") == 0, stage.story()
    assert "No such file" in stage.out()
    assert Flag.REPLACED not in stage.heartbeat().read().flags


def test_the_interpreter_is_known_by_its_folder_when_only_its_name_is_given(monkeypatch: pytest.MonkeyPatch) -> None:
    python = Path(sys.executable)
    monkeypatch.setenv("PATH", str(python.parent))
    line = [python.name, "train.py"]
    assert wrap_command(python, line, str(python)) == [python.name, *WORKER, "train.py"]
    assert wrap_command("/usr/bin/env", ["env", *line], str(python)) == ["env", python.name, *WORKER, "train.py"]


@pytest.mark.parametrize(
    ("given", "path"),
    [
        ({"PYTHONPATH": "/new"}, "/new:/run/rank-path"),
        ({b"PYTHONPATH": b"/new"}, "/new:/run/rank-path"),
        ({}, "/run/rank-path"),
        ({"PYTHONPATH": "/run/rank-path:/new"}, "/run/rank-path:/new"),
    ],
)
def test_where_zrun_was_found_by_pythonpath_it_is_found_again(given: dict[Any, Any], path: str) -> None:
    assert list(add_zrun_to_path(given, "/run/rank-path").values()) == [path]
    assert add_zrun_to_path(given, "") is given
