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
