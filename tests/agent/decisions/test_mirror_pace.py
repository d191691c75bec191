"""The agent's pace and the ranks' cadence together, on a simulated link and clock."""

from dataclasses import dataclass, field
from itertools import pairwise

import pytest

from zrun.agent.decisions.mirror_pace import MirrorPace, judge_rate
from zrun.state.memory.cadence import MemoryCadence, Occasion
from zrun.state.memory.measurements import Measurements

NODE_BYTES = 54 * 10**9
SECONDS = 20_000


@dataclass
class Record:
    snapshots: list = field(default_factory=list)
    busy: list = field(default_factory=list)
    usable: list = field(default_factory=list)
    missing: list = field(default_factory=list)

    def intervals(self):
        return [later - step for step, later in pairwise(self.snapshots)]


def simulate(rate_at):
    """Train one step a second, and ask for a snapshot every 100."""
    pace = MirrorPace()
    cadence = MemoryCadence("100.0s", nodes=8)
    record = Record()
    copying = mirrored = None
    for now in range(1, SECONDS):
        measured = Measurements(1.0, 0.4, NODE_BYTES, mirror_wait_s=pace.wait_s(now))
        if cadence.due(now) and cadence.allows(now, measured, Occasion.PERIODIC):
            cadence.schedule_after_snapshot(now, measured)
            record.snapshots.append(now)
        pace.observe(record.snapshots[-1], now)

        record.busy.append(copying is not None)
        if copying is None and now >= pace.sync_at and mirrored != record.snapshots[-1]:
            copying, began, copied = record.snapshots[-1], now, 0
            pace.copy_began(now)
        elif copying is not None:
            copied += rate_at(now)
            if copied >= NODE_BYTES:
                mirrored, copying = copying, None
                pace.record_sync(mirrored, now)
            elif reason := judge_rate(copied, NODE_BYTES, now - began):
                copying = None
                pace.was_too_slow(reason, now)
        record.usable.append(mirrored in record.snapshots[-2:])
        record.missing.append(pace.missing_reason(now))
    return record


@pytest.mark.parametrize("rate", [200e6, 240e6, 400e6, 500e6, 5e9])
def test_a_mirror_is_always_usable_and_takes_at_most_half_of_the_link(rate):
    record = simulate(lambda _: rate)
    assert all(record.usable[300:])
    assert not any(record.missing[300:])
    assert sum(record.busy[: record.snapshots[-1]]) <= record.snapshots[-1] / 2
    assert max(record.intervals()) == pytest.approx(max(100, 2 * NODE_BYTES / rate), abs=2)


def test_a_link_that_is_too_slow_is_reported_and_neither_filled_nor_waited_for():
    record = simulate(lambda _: 117e6)
    assert record.missing[5] == ""
    assert record.missing[15] == "the copy is not complete yet"
    assert set(record.missing[40:]) == {"a copy would take 8 min at 117.0 MB/s"}
    assert sum(record.busy) < 0.05 * SECONDS
    assert max(record.intervals()) <= 160


def test_mirrors_return_once_the_link_has_recovered():
    record = simulate(lambda now: 10e6 if 2000 < now < 5000 else 400e6)
    assert [bool(record.missing[now]) for now in (1900, 4000, 6000)] == [False, True, False]
    assert all(record.usable[6000:])


def test_snapshots_do_not_wait_for_a_mirror_that_fails_or_never_begins():
    pace = MirrorPace()
    pace.observe(7, 0)
    assert (pace.wait_s(29), pace.wait_s(31)) == (1, 0)

    pace.observe(8, 40)
    pace.failed("Connection refused", 41)
    assert (pace.wait_s(41), pace.missing_reason(41)) == (0, "Connection refused")


def test_a_mirror_that_was_freed_is_missing():
    pace = MirrorPace()
    pace.record_sync(7, 0)
    pace.lacked_memory(1)
    pace.observe(7, 1)
    assert pace.missing_reason(20) == "too little host memory"


def test_a_mirror_is_usable_while_the_own_ranks_hold_its_step():
    pace = MirrorPace()
    pace.observe(10, 0.0)
    assert pace.usable_step == 0

    pace.record_sync(10, 1.0)
    pace.observe(20, 2.0)
    assert pace.usable_step == 10

    pace.observe(30, 3.0)
    assert pace.usable_step == 0


@pytest.mark.parametrize("mirrored", [[10], [10, 20]])
def test_the_older_mirror_stays_usable_if_a_save_replaces_the_newer_snapshot(mirrored):
    pace = MirrorPace()
    for step in (10, 20):
        pace.observe(step, step)
        pace.record_sync(step if step in mirrored else None, step)
    pace.observe(25, 25.0, kept_step=10)
    assert pace.usable_step == 10
    assert pace.wait_s(26.0) > 0
