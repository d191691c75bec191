"""A host tells its command's processes from those of the jobs below it."""

import os
import signal
import subprocess
import sys

import pytest

from zrun.core import env, interpreters
from zrun.core.command import processes
from zrun.core.ipc.events import admission_path


@pytest.mark.parametrize("is_apart", [False, True])
def test_a_takeover_process_is_no_part_of_the_command(monkeypatch, tmp_path, is_apart):
    monkeypatch.setattr(interpreters, "is_installed_apart", lambda _: is_apart)
    command = [*interpreters.own_command("zrun.cli.takeover"), tmp_path / "request"]
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as stage, subprocess.Popen(command) as takeover:
        try:
            takeover.send_signal(signal.SIGSTOP)
            os.waitpid(takeover.pid, os.WUNTRACED)  # by then, /proc has its arguments
            of_command = set(processes._outside_jobs(os.getpid()))
        finally:
            takeover.kill()
    assert (takeover.pid in of_command, stage.pid in of_command) == (False, True)


WAIT = "print(flush=True); input()"
START = (
    "import os, subprocess, sys; subprocess.run(sys.argv[1:], env=os.environ | dict(LOCAL_RANK='0', WORLD_SIZE='2'))"
)


@pytest.mark.parametrize(
    ("is_watched", "between", "warning_count"),
    [(True, [], 0), (True, ["sh", "-c", '"$@"; true', "sh"], 0), (True, ["sh", "torchrun"], 1), (False, [], 1)],
    ids=["child", "through-shell", "through-launcher", "unwatched"],
)
def test_a_child_of_a_watched_rank_is_no_unwatched_rank(monkeypatch, tmp_path, is_watched, between, warning_count):
    monkeypatch.setenv(env.SPOOL_DIR, str(tmp_path))
    (tmp_path / "torchrun").write_text('"$@"; true')
    command = [sys.executable, "-c", START, *between, sys.executable, "-c", WAIT]
    warnings = []
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=tmp_path) as parent:
        parent.stdout.readline()
        if is_watched:
            admission_path(tmp_path, parent.pid).touch()
        processes.Escapes(warnings.append).look()
        parent.communicate(b"\n")
    assert len(warnings) == warning_count
