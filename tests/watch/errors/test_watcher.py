"""The events that a rank sends while an exception unwinds. Uses real processes without torch."""

import pytest
from tests.support.watch.error_notes import WAIT_FOR_TWO_CHECKS, of_exceptions, reported
from tests.worker.stage import Stage

SLOW_FINALLY = f"""{WAIT_FOR_TWO_CHECKS}
from zrun.worker import script_end
script_end._QUICK_FLUSH_S = 60  # a slower flush sends reports of its own
try:
    raise ValueError("bad sample")
finally:
    wait_for_two_checks()
    print(time.time())
"""
RETRY = f"""{WAIT_FOR_TWO_CHECKS}
for _ in range(2):
    try:
        try:
            raise OSError("away")
        finally:
            wait_for_two_checks()
    except OSError:
        wait_for_two_checks()
wait_for_two_checks()
"""
SWALLOWED_WITH = f"""{WAIT_FOR_TWO_CHECKS}
class Deaf:
    def __enter__(self): return self
    def __exit__(self, *_):
        wait_for_two_checks()
        return True
with Deaf():
    raise ValueError
wait_for_two_checks()
"""
THREAD = """
import threading
def work():
    raise ValueError("in a thread")
thread = threading.Thread(target=work, name="prefetch")
thread.start()
thread.join()
"""
ALARMS = """
import signal
def again(*_):
    raise RuntimeError("alarm")
signal.signal(signal.SIGALRM, again)
signal.setitimer(signal.ITIMER_REAL, 0.05, EVERY_S)
time.sleep(10)
"""
LOADER = """
import os, signal, torch
class Samples(torch.utils.data.Dataset):
    def __len__(self): return 64
    def __getitem__(self, index):
        if index == 5:
            os.kill(os.getpid(), signal.SIGKILL)
        return torch.ones(4) * index
for _ in torch.utils.data.DataLoader(Samples(), num_workers=1, multiprocessing_context="fork"):
    pass
"""


def test_an_escaping_exception_is_reported_during_cleanup_with_its_raise_time(bare: Stage) -> None:
    assert reported(bare, SLOW_FINALLY) == ["last-words", "leaving", "last-words!"]
    first, leaving, final = of_exceptions(bare)
    assert final["at"] == first["at"]
    assert leaving["at"] <= float(bare.out()), "while the cleanup still runs"


def test_the_heartbeat_shows_what_the_cleanup_waits_for(bare: Stage) -> None:
    text = f"""{WAIT_FOR_TWO_CHECKS}
from zrun.core.ipc.heartbeat import Flag
def look():
    wait_for_two_checks()
    print([flag.name for flag in (Flag.AWAITS_PEERS, Flag.IN_SAVE_CALL) if current_rank().has_flag(flag)])
try:
    raise ValueError
finally:
    for module in ("torch.distributed.distributed_c10d", "torch.serialization", "other"):
        exec("look()", dict(__name__=module, look=look))
"""
    reported(bare, text)
    assert bare.out().splitlines() == ["['AWAITS_PEERS']", "['IN_SAVE_CALL']", "[]"]


def test_a_retry_loop_is_never_reported_as_escaping(bare: Stage) -> None:
    kinds = reported(bare, RETRY)
    assert kinds[0] == "last-words"
    assert kinds[-1] == "handled"
    assert not {"leaving", "last-words!"} & {*kinds}


def test_an_exception_suppressed_by_a_context_manager_is_reported_as_handled(bare: Stage) -> None:
    kinds = reported(bare, SWALLOWED_WITH)
    assert (kinds[0], kinds[-1]) == ("last-words", "handled")
    assert "leaving" not in kinds


def test_a_loop_that_is_left_early_raises_nothing_however_long_its_generator_takes_to_close(bare: Stage) -> None:
    text = """
def batches():
    try:
        yield from range(9)
    finally:
        time.sleep(0.5)
for batch in batches():
    break
time.sleep(0.2)
"""
    assert reported(bare, text) == []


def test_an_exception_that_ends_a_thread_is_reported_with_the_threads_name(bare: Stage) -> None:
    assert reported(bare, THREAD) == ["thread-ended"]
    (note,) = of_exceptions(bare)
    assert (note["thread"], note["exception"], note["message"]) == ("prefetch", "ValueError", "in a thread")
    assert note["where"].startswith("train.py:")
    assert "Exception in thread prefetch" in bare.err(), "python prints it as ever"


@pytest.mark.parametrize("every_s", ["0.004", "0.0002"])
def test_a_repeatedly_raising_signal_handler_does_not_block_the_error_report(bare: Stage, every_s: str) -> None:
    kinds = reported(bare, ALARMS.replace("EVERY_S", every_s))
    assert kinds[-1] == "last-words!", bare.story()
    assert of_exceptions(bare)[-1]["message"] == "alarm"


def test_a_killed_loader_worker_is_named_however_the_rank_first_notices(stage: Stage) -> None:
    assert "last-words!" in reported(stage, LOADER), stage.story()
    final = next(note for note in of_exceptions(stage) if note.get("final"))
    assert final["message"].startswith("DataLoader worker (pid "), stage.story()
    assert "is killed by signal: Killed" in final["message"]
    assert final["where"] is None, "the rank's own line has nothing to do with it"
