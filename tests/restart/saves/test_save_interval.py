"""The automatic checkpoint interval and the warning about unsaved work, on a simulated clock."""

from itertools import accumulate

import pytest
from tests.spec.test_checkpoint_epochs import load

from zrun.restart.saves.cadence import EverySeconds
from zrun.restart.saves.save_interval import SaveInterval, choose_interval
from zrun.spec.write import to_yaml


def test_auto_round_trips_through_the_job_file(tmp_path):
    spec = load(tmp_path, "name: a\nrun: train.py\ncheckpoint: {every: auto}")
    assert (spec.checkpoint.every_auto, spec.checkpoint.every_steps) == (True, None)
    assert load(tmp_path, to_yaml(spec)).checkpoint == spec.checkpoint


def test_the_interval_minimizes_the_time_lost_to_saves_and_failures():
    best = min(range(60, 1500), key=lambda interval: 5 / interval + interval / 2 / 43_200)
    assert choose_interval(5, 5, ranks=8, restarts=3, trained_s=86_400) == pytest.approx(best, abs=1)
    assert choose_interval(5, 5, 16_384, 0, 0) < choose_interval(5, 5, 8, 0, 0)
    assert [choose_interval(cost, cost, 8, 0, 0) for cost in (0, 100, 1000)] == [60, 1500, 2000]


def test_the_schedule_follows_the_measured_cost():
    now, saves = [0], []
    interval = SaveInterval(8, 0, lambda: now[0])
    cadence = EverySeconds(interval.seconds, lambda value: value, lambda: now[0])
    for step in range(1, 120):
        now[0] += 30
        interval.step_done(step)
        assert interval.warning(None, None) is None
        if cadence.due(step):
            saves.append(step)
            cadence.saved()
            interval.save_done(100, 100)
    assert saves == [2, 52, 102]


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
    interval, warnings = SaveInterval(8, 0, accumulate(durations).__next__), {}
    for step in range(1, len(durations) + 1):
        interval.step_done(step)
        if text := interval.warning(every, total):
            warnings[step] = " ".join(text.split()[4:6])
    assert warnings == expected
