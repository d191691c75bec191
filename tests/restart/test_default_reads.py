"""A DataLoader with all of its default features, of which the replacement of bad samples is the last."""

import gc
import pickle
from contextlib import suppress

import pytest
from tests.support.watch.datasets import Ragged
from tests.support.watch.steps import rank
from tests.worker.hooked import install
from torch.utils.data import DataLoader, dataloader

from zrun.watch.errors import samples

__all__ = ["install", "rank"]
pytestmark = pytest.mark.forks
DEFAULT = ("data-loader", "bad-samples", "read-times", "batch-ids", "failing-sample")


def test_each_method_is_wrapped_once(rank, install):
    install(rank.rank, *DEFAULT)
    for name in ("__next__", "_next_index"):
        assert not hasattr(getattr(dataloader._BaseDataLoaderIter, name).__wrapped__, "__wrapped__")


@pytest.mark.parametrize("workers", [0, 1])
def test_a_caught_error_costs_no_read_and_no_scan_and_a_fatal_one_names_the_sample(rank, install, monkeypatch, workers):
    install(rank.rank, *DEFAULT)
    scans = []
    monkeypatch.setattr(gc, "get_objects", lambda: scans.append(1) or [])
    data = Ragged()
    batches = iter(DataLoader(data, 4, num_workers=workers))
    next(batches)
    with pytest.raises(RuntimeError, match="stack expects") as caught:
        next(batches)
    with suppress(StopIteration):
        list(batches)
    assert (data.reads.value, scans) == (12, [])
    assert str(pickle.loads(pickle.dumps(caught.value))) == str(caught.value)

    samples.run_deferred_tasks([caught.value])
    assert samples.describe([caught.value])["failed_read"]["index"] == 5
    assert scans == [1]
