"""A rank that waits on purpose is named, but gets the collective timeout."""

import pytest
from msgspec.structs import replace
from tests.decisions.playbook import After, running, suspects
from tests.support.decisions.hangs import Watch, inside, row

from zrun.decisions.hang.collective_timeout import DEFAULT_S
from zrun.decisions.hang.stall import Stall
from zrun.decisions.hang.stall_terms import Activity
from zrun.decisions.transitions import Stage
from zrun.spec.job import Watchdog
from zrun.wire.report import Wait

PEER_WAITS, NOBODY_WAITS = [row(0, 9.0), inside(1, 9.0)], [row(0, 9.0), row(1, 9.0)]


@pytest.mark.parametrize(
    ("rows", "waiting", "sign"),
    [
        (PEER_WAITS, {0: Wait.LISTENS}, "rank 0 listens for connections"),
        (PEER_WAITS, {0: Wait.READS_STDIN}, "rank 0 reads standard input"),
        (NOBODY_WAITS, {0: Wait.POLLS, 1: Wait.POLLS}, "all ranks are polling, and none waits in a collective"),
        (NOBODY_WAITS, {0: Wait.POLLS}, None),
        (PEER_WAITS, {0: Wait.POLLS, 1: Wait.POLLS}, None),
        (PEER_WAITS, {1: Wait.LISTENS}, None),
    ],
)
def test_a_suspicion_is_revised_once_the_suspect_is_known_to_wait(rows, waiting, sign):
    watch = Watch(ranks=2)
    assert not watch.named(rows).busy
    watch.judge.deliberate_waits = waiting
    revised = [(event.busy, event.on_purpose, event.because[-1]) for event in watch.look(rows)]
    assert revised == ([(True, True, sign)] if sign else [])


def test_an_explicit_patience_applies_to_a_server_too():
    watch = Watch(Watchdog(patience_s=5.0), ranks=2)
    watch.judge.deliberate_waits = {0: Wait.LISTENS}
    assert not watch.named(PEER_WAITS).busy


def test_the_wait_ends_at_the_collective_timeout():
    play = running()
    play.given(suspects(1), After(5.0))
    stall = Stall(Activity.WAITING, began_at=play.now - 5.0, idle_since=play.now, patience_from=play.now)
    play.given(replace(suspects(1, busy=True), on_purpose=True, stall=stall), After(DEFAULT_S - 1.0))
    assert play.job.stage is Stage.RUNNING
    assert "wait on purpose" in play.job.reason
    play.given(After(2.0))
    assert play.job.stage is not Stage.RUNNING
