"""The detectors of slowness, on steady jobs with one change and on the benchmark's seeded traces."""

import pytest
from tests.decisions.slowness.traces import FAULTS, LOADER, Trace

from zrun.core.ipc.time_account import SEES_READS, Account, Part
from zrun.decisions.slowness.watch import SlownessWatch
from zrun.wire.findings import is_new_finding


class Job:
    """One rank, whose account is read once a second."""

    def __init__(self):
        self.watch = SlownessWatch()
        self.step = 1
        self.total_s = self.read_at = 0.0
        self.parts_s = [0.0] * len(Part)
        self.known = {}

    def trains(self, steps, rest=0.05, **parts):
        """Return the text of each new finding, and `over: KEY` for each withdrawal."""
        news = []
        for _ in range(steps):
            self.step += 1
            self.total_s += rest + sum(parts.values())
            for name, seconds in parts.items():
                self.parts_s[Part[name.upper()]] += seconds
            if self.total_s >= self.read_at + 1:
                self.read_at = self.total_s
                news += self._look()
        return news

    def _look(self):
        for finding in self.watch.look({0: Account(SEES_READS, self.step, self.total_s, tuple(self.parts_s))}, LOADER):
            if is_new_finding(finding, self.known):
                self.known[finding.key] = finding.over
                yield f"over: {finding.key}" if finding.over else finding.text


def test_a_wait_for_data_is_named_once_with_its_line_and_withdrawn_when_it_ends():
    job = Job()
    assert job.trains(400, rest=0.024, data=0.176) == [
        "ranks wait for data 88% of the time (train.py:31, num_workers=2)"
    ]
    assert job.trains(4000, rest=0.024) == ["over: waits-for-data:"]


def test_a_wait_that_begins_later_is_reported_with_its_new_share():
    job = Job()
    job.trains(600)
    (text,) = [text for text in job.trains(400, data=0.15) if "wait for data" in text]
    assert 70 <= int(text.split()[4].rstrip("%")) <= 75


def test_one_stall_and_a_short_cold_start_are_no_findings():
    job = Job()
    assert job.trains(80, data=0.15) + job.trains(400) + job.trains(1, data=200) + job.trains(4000) == []


def test_slow_starts_of_long_epochs_are_named():
    job = Job()
    news = [text for _ in range(4) for text in job.trains(1000, rest=1) + job.trains(1, rest=0, workers=1000)]
    assert news == [
        "ranks wait for data 50% of the time, mostly at the start of each epoch (train.py:31, num_workers=2)"
    ]


def test_a_slowdown_has_its_step_and_part_and_ends():
    job = Job()
    assert job.trains(198) == []
    assert job.trains(150, rest=0.06, save=0.24) == [
        "saves block the training 41% of the time",
        "steps take 6.0 x as long since step 200 (50 ms to 300 ms); saves grew from 0 ms to 240 ms",
    ]
    assert job.watch.steady_since == 200
    assert job.trains(1000) == ["over: slowdown:step 200"]
    assert job.watch.steady_since == 350


def test_a_slow_beginning_does_not_hide_a_later_slowdown():
    job = Job()
    assert job.trains(1000, rest=0.5) + job.trains(2000) == []
    (text,) = job.trains(1000, rest=0.1)
    assert text.startswith("steps take 2.0 x as long since step 3002 ")


def test_a_slowdown_that_creeps_in_over_hours_is_found():
    job = Job()
    assert any("as long since" in text for hour in range(100) for text in job.trains(500, rest=1 + hour / 100))


def test_an_old_job_may_be_slow_for_two_minutes_and_may_begin_to_evaluate():
    job = Job()
    assert job.trains(4000, rest=1) + job.trains(60, rest=2) + job.trains(1000, rest=1, eval=1) == []


@pytest.mark.parametrize("fault", [None, *FAULTS])
def test_seeded_traces_get_the_right_cause(fault):
    assert [Trace(fault, seed).mistake() for seed in range(6)] == [None] * 6
