"""A rank records every report, and announces a non-finite loss without repeating itself."""

import math
from unittest.mock import Mock

import pytest

from zrun.core.ipc.events import RankEventReader, RankEventWriter
from zrun.core.ipc.settings import RankSettings
from zrun.formats.metrics.losses import loss_priority
from zrun.formats.metrics.records import read_records
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.loss_watch import LASTING_STEPS
from zrun.watch.rank.metrics import MetricRecorder


@pytest.fixture
def recorder(tmp_path):
    notes = RankEventWriter(tmp_path / "rank-1.notes")
    yield MetricRecorder(RankContext(1, 2, 3, RankSettings(), heartbeat=Mock(), event_writer=notes))
    notes.close()


def events(recorder, *keys, kind=None):
    found = RankEventReader(recorder.rank.event_writer.path).read()
    return [tuple(event[key] for key in keys) for event in found if kind in (None, event["kind"])]


def test_any_value_is_recorded_as_strict_json(recorder, tmp_path):
    recorder.record(7, {"a": 0.1, "b": math.nan, "c": -math.inf, "d": 2**70, "e": [1], "\udc80": "x\ny", "f": None})
    (record,) = read_records([tmp_path / "rank-1.metrics"])
    assert (record.attempt, record.rank, record.step) == (3, 1, 7)
    assert record.values == {"a": 0.1, "b": "nan", "c": "-inf", "d": 2.0**70, "e": "[1]", "\\udc80": "x\ny", "f": None}


def test_a_spool_that_cannot_be_written_gives_one_warning(recorder, tmp_path):
    (tmp_path / "rank-1.metrics").mkdir()
    for step in (4, 5):
        recorder.record(step, {"loss": 1.0})
    ((message,),) = events(recorder, "message")
    assert "lost from step 4" in message


def test_one_overflow_does_not_hide_a_later_divergence(recorder):
    assert recorder.finite_loss() is None
    for step in range(1, 100):
        bad = step in (5, 20, 21) or step >= 50
        recorder.watch(step, {"loss": math.nan if bad else 1.0, "best_loss": math.inf, "val_loss": math.nan})
        recorder.watch(step, {"loss": 1.0})  # another micro-batch
        assert recorder.finite_loss() is not bad
        if step == 48 + LASTING_STEPS:
            assert events(recorder, "step", kind="bad-loss") == [(5,)]
    assert events(recorder, "step", "name", "value", "lasts_after", kind="bad-loss") == [
        (5, "loss", "nan", None),
        (50, "loss", "nan", 49),
    ]
    assert events(recorder, "step", "finite", kind="loss-course") == [(5, False), (6, True), (59, False)]


def train_epochs(recorder, *, discarded=(), diverges_at=100, reported_steps=(30, 60, 90), reports_nan=False):
    """Return the steps after which the loss counts as not finite."""
    bad_steps = []
    for step in range(1, 91):
        is_bad = step in discarded or step >= diverges_at
        is_discarded = is_bad and step < diverges_at
        recorder.watch_update(step, "backward_loss", math.nan if is_bad else 1.0, is_discarded=is_discarded)
        if step in reported_steps:
            recorder.watch(step, {"train_loss": math.nan if reports_nan else 1.0})
        if not recorder.finite_loss():
            bad_steps.append(step)
    return bad_steps


@pytest.mark.parametrize("step", [25, 45])
def test_no_report_hides_a_divergence_of_the_backward_passes(recorder, step):
    assert train_epochs(recorder, diverges_at=step) == list(range(step, 91))
    assert events(recorder, "step", "lasts_after", kind="bad-loss") == [(step, None), (step, step - 1)]
    assert (True,) not in events(recorder, "finite", kind="loss-course")


def test_discarded_losses_are_not_announced(recorder):
    train_epochs(recorder, discarded={5, 6, *range(40, 55), 90})
    assert events(recorder) == []
    assert recorder.finite_loss()


def test_a_script_that_reports_no_loss_and_discards_every_one_is_warned(recorder):
    train_epochs(recorder, discarded=range(40, 91), reported_steps=())
    assert events(recorder, "step", "lasts_after", kind="bad-loss") == [(40, 39)]


def test_a_stall_is_announced_although_an_earlier_report_has_had_the_first_warning(recorder):
    recorder.watch(0, {"train_loss": math.nan})
    train_epochs(recorder, discarded=range(40, 91), reported_steps=(60,), reports_nan=True)
    assert events(recorder, "step", "lasts_after", kind="bad-loss") == [(0, None), (60, 39)]


def test_an_epochs_mean_with_a_discarded_loss_does_not_hide_a_later_divergence(recorder):
    bad_steps = train_epochs(recorder, diverges_at=50, reports_nan=True)
    assert bad_steps == [*range(30, 30 + LASTING_STEPS), *range(50, 91)]
    assert events(recorder, "step", "name", kind="bad-loss") == [(30, "train_loss"), (50, "backward_loss")]


def test_finite_backward_passes_do_not_hide_a_loss_that_each_step_reports(recorder):
    assert train_epochs(recorder, reported_steps=range(20, 91), reports_nan=True) == list(range(20, 91))
    assert events(recorder, "step", "lasts_after", kind="bad-loss") == [(20, None), (20, 20)]


@pytest.mark.parametrize(
    ("names", "priority"),
    [
        ("train/loss Loss d_loss lmLoss loss_step", 3),
        ("backward_loss backward_loss_2 scaled_backward_loss", 2),
        ("eval_loss Loss/val", 1),
        ("loss_scale best_loss glossary lr", 0),
    ],
)
def test_losses_are_recognized_by_name(names, priority):
    assert set(map(loss_priority, names.split())) == {priority}
