"""An error's report names the samples of a plain loop's batch, and its place in the epoch."""

import pytest
import torch
from tests.support.watch.steps import Rank
from tests.worker.hooked import install
from torch.utils.data import DataLoader

from zrun.watch.errors.report import record_origin
from zrun.watch.steps.optimizers import optimizer_steps_of

__all__ = ["install"]


@pytest.fixture
def rank(tmp_path, install):
    context = Rank(tmp_path).rank
    for feature in ("steps", "data-loader", "batch-ids"):
        install(context, feature)
    return context


def reports_of(rank, *, epochs, workers=0, resumed_step=0):
    """Return what an error in each step would report. An epoch has batches of 4, 4 and 1 samples."""
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = DataLoader(torch.ones(9, 1), batch_size=4, num_workers=workers, persistent_workers=workers > 0)
    reports = []
    for _ in range(epochs):
        for batch in loader:
            model(batch).sum().backward()
            optimizer_steps_of(rank).continue_from(resumed_step)
            reports.append(record_origin(rank, ValueError()))
            optimizer.step()
    return reports


@pytest.mark.forks
@pytest.mark.parametrize("workers", [0, 1])
def test_each_step_has_its_samples_and_its_place(rank, workers):
    reports = reports_of(rank, epochs=3, workers=workers)

    assert [report["epoch"]["place"] for report in reports] == [1, 2, 3] * 3
    assert [report["epoch"]["since"] for report in reports] == [1] * 6 + [4] * 3
    assert [report["data"]["usual_size"] for report in reports] == [None, None, 4] * 3
    assert reports[4]["data"]["samples"] == "samples 4, 5, 6, 7"
    assert record_origin(rank, ValueError())["data"] is None


def test_the_place_is_unknown_in_the_epoch_of_a_resume(rank):
    reports = reports_of(rank, epochs=2, resumed_step=30)

    assert [report["epoch"]["place"] for report in reports] == [None, None, None, 1, 2, 3]
    assert reports[-1]["epoch"]["since"] == 31


def test_a_failed_read_is_not_blamed_on_the_micro_batch_before_it(rank):
    batches = iter(DataLoader([1, 2, 3, None], batch_size=2))
    next(batches)
    with pytest.raises((RuntimeError, TypeError)) as raised:
        next(batches)

    assert record_origin(rank, raised.value)["data"] is None
