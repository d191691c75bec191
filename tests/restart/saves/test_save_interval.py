"""The automatic checkpoint interval and the warning about unsaved work, on a simulated clock."""

from itertools import accumulate

import pytest
from tests.support.core.job_files import load

from zrun.restart.saves.cadence import Countdown
from zrun.restart.saves.save_interval import OtherSave, SaveClock, choose_interval
from zrun.spec.write import to_yaml


def test_auto_round_trips_through_the_job_file(tmp_path):
    spec = load(tmp_path, "name: a\nrun: train.py\ncheckpoint: {every: auto}")
    assert (spec.checkpoint.every_auto, spec.checkpoint.every_steps) == (True, None)
    assert load(tmp_path, to_yaml(spec)).checkpoint == spec.checkpoint


def test_the_interval_follows_the_write_within_its_limits():
    assert [choose_interval(write_s) for write_s in (0, 22, 76, 200, 1000)] == [300, 300, 760, 1500, 2000]
    assert [choose_interval(write_s, blocks=True) for write_s in (1, 10, 76)] == [300, 1000, 1500]


class Job:
    """Trains in steps of 10 s, and records when its checkpoints begin."""

    def __init__(self, *write_times):
        self.now = 0
        self.clock = SaveClock(clock=lambda: self.now)
        self.saves = []
        self.worst_loss_s = 0
        self._countdown = Countdown(self.clock.left_s, lambda value: value, lambda: self.now)
        self._write_times = write_times
        self._on_disk = 0

    def train_until(self, end):
        while self.now < end:
            self.now += 1
            self.worst_loss_s = max(self.worst_loss_s, self.now - self._on_disk)
            write_s = self._write_times[(len(self.saves) - 1) % len(self._write_times)]
            if self.saves and self.now == self.saves[-1] + write_s:
                self._on_disk = self.saves[-1]
                self.clock.save_done(write_s)
            if self.now % 10 == 0:
                self.clock.step_done()
                if self._countdown.due(self.now // 10):
                    self.saves.append(self.now)
                    self.clock.save_began()
        return self.saves


def test_a_job_that_writes_for_76_s_never_has_15_minutes_unsaved():
    job = Job(76)
    assert job.train_until(3000) == [300, 1060, 1820, 2580]
    assert job.worst_loss_s == 836


def test_no_save_falls_due_during_a_slow_write_and_a_fast_one_shortens_the_interval_at_once():
    assert Job(600, 25).train_until(2200) == [300, 1800, 2100]


def test_a_write_that_never_ends_is_waited_for_after_the_longest_interval():
    assert Job(10**6).train_until(2000) == [300, 1800]


@pytest.mark.parametrize(("ended_at", "expected"), [(500, 1260), (200, 1060)])
def test_the_clock_runs_from_the_newest_save_of_anyone(ended_at, expected):
    job = Job(76)
    job.train_until(1000)
    job.clock.other_saved(OtherSave(ended_at // 10, ended_at))
    assert job.train_until(1500) == [300, expected]


@pytest.mark.parametrize(("disk_step", "other_step", "expected"), [(30, 0, 20), (90, 50, 200), (30, 95, 250)])
def test_steps_from_a_snapshot_count_as_unsaved(disk_step, other_step, expected):
    job = Job(76)
    job.clock.resumed(100, disk_step)
    job.clock.other_saved(OtherSave(other_step, None))
    assert job.train_until(1100) == [expected, expected + 760]


@pytest.mark.parametrize(("blocked_s", "expected"), [(0, 300), (76, 1500)])
def test_a_failed_write_is_repeated_soon_unless_it_blocks(blocked_s, expected):
    job = Job(76)
    job.train_until(1060)
    job.clock.save_failed(blocked_s)
    assert job.clock.left_s() == expected


@pytest.mark.parametrize(
    ("durations", "every", "total", "expected"),
    [
        ([30] * 70, 500, None, {6: "250 minutes"}),
        ([30] * 70, None, None, {62: "30 minutes"}),
        ([30] * 20, 500, 20, {}),
        ([900, 600, 1, 300, *[1] * 20], 500, None, {}),
    ],
)
def test_work_at_risk_is_reported_once(durations, every, total, expected):
    interval, warnings = SaveClock(None, accumulate([0, *durations]).__next__), {}
    for step in range(1, len(durations) + 1):
        interval.step_done()
        if text := interval.take_unsaved_work_warning(every, total):
            warnings[step] = " ".join(text.split()[4:6])
    assert warnings == expected
