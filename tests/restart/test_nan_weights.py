"""After an error in a step, a rank reports whether its weights were already NaN."""

import threading

import pytest
import torch
from tests.support.restart.verification import start
from tests.worker.hooked import install
from torch.utils.data import DataLoader

from zrun.core.errors import BadLossError
from zrun.restart import nan_weights
from zrun.watch.errors import report

__all__ = ["install", "start"]


def reports_nan(attempt, error):
    nan_weights.examine(attempt.rank, error)
    return bool(report.record_origin(attempt.rank, error).get("has_nan_weights"))


def with_weight(attempt, value):
    attempt.train(3).model[1].bias.data[7] = value
    return attempt


@pytest.mark.parametrize(("value", "is_nan"), [(0.0, False), (-torch.inf, False), (torch.nan, True)])
def test_one_nan_is_found_and_an_infinite_mask_is_none(start, value, is_nan):
    assert reports_nan(with_weight(start(1), value), ValueError("bad input")) == is_nan


@pytest.mark.parametrize("error", [RuntimeError("CUDA error: an illegal memory access"), BadLossError("nan")])
def test_a_failed_device_is_not_read_and_a_bad_loss_keeps_its_batch(start, error):
    assert not reports_nan(with_weight(start(1), torch.nan), error)


def test_an_error_without_a_message_is_examined(start):
    class SpeechlessError(Exception):
        def __str__(self):
            raise RuntimeError

    assert reports_nan(with_weight(start(1), torch.nan), SpeechlessError())


def test_an_unreadable_sample_keeps_the_blame(start):
    attempt = with_weight(start(1), torch.nan)
    with pytest.raises(ZeroDivisionError) as caught:
        list(DataLoader(range(3), collate_fn=lambda _: 1 / 0))
    assert not reports_nan(attempt, caught.value)


def test_the_report_does_not_wait_for_a_stuck_device(start, monkeypatch):
    answer = threading.Event()
    monkeypatch.setattr(nan_weights, "_LIMIT_S", 0.05)
    monkeypatch.setattr(nan_weights, "_has_nan", lambda _: answer.wait())
    assert not reports_nan(with_weight(start(1), torch.nan), ValueError("bad input"))
    answer.set()
