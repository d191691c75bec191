"""An error in instrumentation costs one warning; the script's own errors pass through."""

import signal

import pytest

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.guard import Guard
from zrun.core.ipc.settings import RankSettings
from zrun.watch.rank.context import RankContext


@pytest.mark.disables_hooks
def test_a_failed_monitor_is_not_called_again_and_the_others_are(capsys):
    calls = []

    def broken(at_boundary):
        calls.append("broken")
        raise OSError("injected")

    rank = RankContext(0, 1, 1, RankSettings(), pollers=[broken, lambda _: calls.append("healthy")])
    rank.poll(at_boundary=True)
    rank.poll(at_boundary=True)
    assert calls == ["broken", "healthy", "healthy"]
    assert capsys.readouterr().err.count("injected") == 1


@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit, ResumeRiskError])
def test_requests_to_exit_pass_through(error):
    with pytest.raises(error), Guard("hook", pytest.fail):
        raise error("stop")


def test_an_error_from_the_scripts_signal_handler_passes_through():
    def handler(*_):
        raise TimeoutError

    previous = signal.signal(signal.SIGUSR2, handler)
    try:
        with pytest.raises(TimeoutError), Guard("hook", pytest.fail):
            signal.raise_signal(signal.SIGUSR2)
    finally:
        signal.signal(signal.SIGUSR2, previous)


BREAK_THE_WATCHER = """
import threading
from zrun.watch.rank import stack_dumps as dumps
from zrun.watch.rank import sigterm as term
from zrun.watch.errors import unwinding
from zrun.watch.rank.context import current_rank

def broken(*_):
    raise RuntimeError("injected")

{target} = broken
polls = threading.Semaphore(0)
current_rank().pollers.append(lambda _: polls.release())
assert all(polls.acquire(timeout=30) for _ in range(4)), "the watcher thread died"
"""


@pytest.mark.parametrize("target", ["term.SigtermHandler.look", "dumps.StackDumper.look", "unwinding.in_flight"])
@pytest.mark.disables_hooks
def test_the_watcher_thread_survives_an_error_in_each_part(bare, target):
    bare.script(BREAK_THE_WATCHER.format(target=target))
    assert bare.run("train.py") == 0, bare.story()
    assert sum("injected" in note["message"] for note in bare.notes("warning")) == 1
