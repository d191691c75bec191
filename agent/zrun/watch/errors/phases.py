"""Runs a block of code in a phase of the heartbeat, which selects the watchdog's timeout."""

from collections.abc import Iterator
from contextlib import contextmanager

from zrun.core.ipc.heartbeat import Phase
from zrun.watch.errors import report
from zrun.watch.rank.context import RankContext


@contextmanager
def in_phase(rank: RankContext, phase: Phase, name: str = "", *, until_training: bool = False) -> Iterator[None]:
    """Enter `phase`, and return to the previous one afterwards. An exception is attributed to `phase`.

    With `until_training`, a phase that was entered during the block stays: training has continued, which has ended
    the previous phase too.
    """
    before = rank.phase()
    rank.enter_phase(phase, name)
    entered = rank.phase()
    try:
        yield
    except BaseException as error:  # it may end the script, and is then reported from another phase
        report.record_origin(rank, error)
        raise
    finally:
        if not until_training or rank.phase() == entered:
            rank.enter_phase(*before)
