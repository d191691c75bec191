"""When a coordinator replaces its supervisor. The stories kill the real processes, alone and in pairs."""

import os
import signal
import socket
import sys
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from zrun.core.host.atomic_files import write_json
from zrun.core.host.procfs import read_start_time
from zrun.core.run_dir import RunFolder
from zrun.launch.supervisor import replacement
from zrun.launch.supervisor.files import hold_lock
from zrun.launch.supervisor.supervision import NEVER_CAME_UP

ROUNDS = 20


class EnoughError(Exception):
    """Ends the watch's loop."""


@pytest.fixture
def watch(tmp_path, monkeypatch):
    """Watch as the coordinator of a dead supervisor, whose replacements exit at once. Returns what was done."""

    def run(**state):
        folder, signals, rounds = RunFolder(tmp_path), [], iter(range(ROUNDS))
        own = {"pid": os.getpid(), "started": read_start_time()}
        dead = {"pid": os.getpid(), "started": 1}
        write_json(folder.supervisor_state, {**dead, "host": socket.gethostname(), "coordinator": own, **state})
        folder.supervisor_log.touch()
        watching = replacement.SupervisorWatch(folder)

        def sleep(_):
            for process in watching._started:
                process.wait()
            if signals or next(rounds, None) is None:
                raise EnoughError

        monkeypatch.setenv("CHANGED_LATER", "1")
        monkeypatch.setattr(replacement, "time", SimpleNamespace(sleep=sleep, monotonic=lambda: 0.0))
        monkeypatch.setattr(replacement, "os", SimpleNamespace(getpid=os.getpid, kill=lambda _, n: signals.append(n)))
        report = "import os; print('CHANGED_LATER' in os.environ)"
        monkeypatch.setattr(replacement, "own_command", lambda _: [sys.executable, "-S", "-c", report])
        with pytest.raises(EnoughError) if "coordinator" not in state else nullcontext():
            watching._run()
        return folder.supervisor_log.read_text().split(), signals

    return run


def test_without_an_agent_it_gives_up_on_a_supervisor_that_never_comes_up(watch):
    assert watch() == (["False"] * NEVER_CAME_UP, [signal.SIGINT])


def test_beside_an_agent_it_keeps_trying_and_ends_nothing(watch):
    starts, signals = watch(agent={"pid": os.getppid(), "started": read_start_time(os.getppid())})
    assert (len(starts), signals) == (ROUNDS, [])


def test_a_supervisor_that_has_given_up_is_not_replaced(watch):
    assert watch(failed="the agent died 5 times in a row") == ([], [])


def test_a_coordinator_that_no_supervisor_started_starts_none(watch):
    assert watch(coordinator={"pid": 0, "started": 0}) == ([], [])


def test_none_is_started_while_another_holds_the_lock(watch, tmp_path):
    lock = hold_lock(RunFolder(tmp_path))
    assert watch() == ([], [])
    os.close(lock)
