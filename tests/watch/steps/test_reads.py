"""The features that follow a DataLoader share one wrapper of each method, and leave a caught error alone."""

import pytest
import torch
from tests.support.watch.steps import rank
from tests.worker.hooked import install
from torch.utils.data import DataLoader, dataloader

from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import FEATURES
from zrun.watch.steps import reads
from zrun.watch.steps.read_listener import ReadListener

__all__ = ["install", "rank"]
pytestmark = pytest.mark.forks


@pytest.fixture
def listen(rank):
    added = []

    def listen(name, guard=None, **functions):
        added.append(Patches(FEATURES[name], dataloader))
        reads.listen(added[-1], rank.rank, ReadListener(guard or Guard(name, pytest.fail), **functions))
        return added[-1]

    yield listen
    for patches in added:
        patches.remove()


def test_listeners_nest_in_the_stated_order_and_outlive_each_other(listen):
    calls = []

    def observer(name):
        def observe(_batches, _record):
            calls.append(f"before {name}")
            yield
            calls.append(f"after {name}")

        return observe

    first = listen("data-loader", observe=observer("inner"))
    listen("batch-ids", observe=observer("outer"))
    batches = iter(DataLoader(range(2)))
    next(batches)
    first.remove()
    next(batches)
    assert calls == ["before outer", "before inner", "after inner", "after outer", "before outer", "after outer"]


def test_a_failing_listener_affects_neither_the_batches_nor_the_others(listen):
    warnings = []
    listen("batch-ids", Guard("naming", warnings.append), request=lambda *_: 1 / 0)
    listen("bad-samples", request=lambda _batches, _record, indices: [index + 1 for index in indices])
    assert [batch.item() for batch in DataLoader(range(4), sampler=[0, 1, 2])] == [1, 2, 3]
    assert len(warnings) == 1


@pytest.mark.parametrize(
    "options", [{}, {"num_workers": 2, "persistent_workers": True}, {"num_workers": 2, "in_order": False}]
)
def test_the_record_has_the_indices_of_the_batch_that_was_read(listen, options):
    seen = []

    def observe(_batches, record):
        batch, error = yield
        if error is None:
            seen.append((record.indices == batch.tolist(), record.is_evaluation))

    listen("batch-ids", observe=observe)
    loader = DataLoader(range(12), 2, shuffle=True, **options)
    next(iter(loader))
    with torch.no_grad():
        list(loader)
    assert seen == [(True, False), *[(True, True)] * 6]
