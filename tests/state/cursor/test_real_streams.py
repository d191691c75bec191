"""The cursor with the streams and loaders of datasets, torchdata and litData."""

from functools import partial
from pathlib import Path

import pytest
from tests.state.cursor.loops import Rows, interrupted, undisturbed
from tests.support import build_cache
from torch.utils.data import DataLoader

from zrun.state.loaders import outcome

pytestmark = [pytest.mark.forks, pytest.mark.long, pytest.mark.filterwarnings("ignore")]

STOPS = [(0, 2), (0, 25), (0, 41), (1, 30)]
WORKERS = {"none": {}, "two": {"num_workers": 2}, "persistent": {"num_workers": 2, "persistent_workers": True}}
each_kind_of_workers = pytest.mark.parametrize("options", WORKERS.values(), ids=WORKERS)


@pytest.fixture
def hub_stream(tmp_path, monkeypatch):
    import datasets
    import pyarrow as pa
    import pyarrow.parquet as pq

    monkeypatch.setattr(datasets.config, "SLEEP_TIME_ON_THREADS_SHUTDOWN", 0)  # for each stream that is deleted
    files = [str(tmp_path / f"{shard}.parquet") for shard in range(4)]
    for shard, file in enumerate(files):
        pq.write_table(pa.table({"n": range(100 * shard, 100 * shard + 41)}), file, row_group_size=16)

    def create(recipe):
        rows = datasets.IterableDataset.from_parquet(files, cache_dir=str(tmp_path / "cache"))
        negated = rows.map(lambda row: {"n": -row["n"]})
        if recipe == "interleave":
            return datasets.interleave_datasets([rows, negated], [0.7, 0.3], seed=0)
        if recipe == "shuffle":
            return negated.shuffle(seed=0, buffer_size=20)
        if recipe == "batched":
            return rows.map(lambda rows: {"n": [2 * n for n in rows["n"]]}, batched=True, batch_size=10)
        return negated if recipe == "map" else rows

    return create


@each_kind_of_workers
@pytest.mark.parametrize("recipe", ["parquet", "map", "batched", "interleave", "shuffle"])
def test_datasets(hub_stream, recipe, options, said):
    def make():
        return DataLoader(hub_stream(recipe), 3, **options)

    assert interrupted(make, STOPS) == undisturbed(make)
    assert (said.seeks(), said.risks) == (0 if recipe == "shuffle" else 3, []), said.log


@each_kind_of_workers
@pytest.mark.parametrize("recipe", ["map", "shuffle", "list"])
def test_torchdata(hub_stream, recipe, options, said):
    from torchdata.stateful_dataloader import StatefulDataLoader

    def make():
        if recipe == "list":
            return StatefulDataLoader(range(160), 3, shuffle=True, **options)
        return StatefulDataLoader(hub_stream(recipe), 3, **options)

    assert interrupted(make, STOPS) == undisturbed(make)
    assert (said.seeks(), said.risks) == (0 if recipe == "shuffle" else 3, []), said.log


def test_a_long_shuffled_epoch_loses_at_most_its_buffer(hub_stream, said, monkeypatch):
    monkeypatch.setattr(outcome, "REREAD_LIMIT_S", 0)

    def make():
        return DataLoader(hub_stream("shuffle"), None)

    rows = [row for row, _ in interrupted(make, [(0, 80)], epochs=1)]
    assert [code for code, _ in said.risks] == ["inexact-resume"]
    assert 0 < 164 - len(rows) <= 20
    assert len(set(rows)) >= len(rows) - 20


def test_accelerates_shard_of_a_stream(said):
    from accelerate.data_loader import prepare_data_loader

    def make():
        return prepare_data_loader(DataLoader(Rows([400]), 2), num_processes=2, process_index=1)

    # This loop reads one batch further ahead than Accelerate does.
    assert interrupted(make, STOPS) == undisturbed(make)
    assert (said.seeks(), said.risks) == (3, []), said.log


class RewindsForEachEpoch(Rows):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch
        self.place["row"] = 0

    def sample(self, worker):
        return 1000 * self.epoch + self.place["row"]


@pytest.mark.parametrize("dispatches", [False, True])
@pytest.mark.parametrize("epoch", [0, 3])
def test_accelerate_sets_the_epoch_before_the_seek_and_not_after_it(dispatches, epoch, said):
    from accelerate.data_loader import prepare_data_loader

    def make():
        loader = DataLoader(RewindsForEachEpoch([100]), 2)
        loader = prepare_data_loader(loader, "cpu", put_on_device=True, dispatch_batches=dispatches)
        loader.iteration = epoch
        return loader

    assert interrupted(make, [(0, 25), (0, 41)], iterate=iter) == undisturbed(make)
    assert (said.seeks(), said.risks) == (2, []), said.log


@pytest.fixture
def lit_stream(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(build_cache.installed("litdata", Path(__file__).with_name("litdata.txt")))
    monkeypatch.setenv("LITDATA_DISABLE_VERSION_CHECK", "1")
    from litdata import StreamingDataset
    from litdata.streaming import Cache

    cache = Cache(str(tmp_path), chunk_size=12)
    for row in range(180):
        cache[row] = row
    cache.done()
    cache.merge()
    return partial(StreamingDataset, str(tmp_path), shuffle=True)


@each_kind_of_workers
def test_litdata(lit_stream, options, said):
    from litdata import StreamingDataLoader

    def make():
        return StreamingDataLoader(lit_stream(), batch_size=3, **options)

    early_in_an_epoch = [] if "persistent_workers" in options else [(2, 0), (2, 2)]
    assert interrupted(make, STOPS + early_in_an_epoch, epochs=3) == undisturbed(make, epochs=3)
    assert (said.seeks(), said.risks) == (3, []), said.log


def test_litdatas_stream_needs_its_own_loader(lit_stream, said):
    def make():
        return DataLoader(lit_stream(), 3)

    assert interrupted(make, [(0, 25)]) == undisturbed(make)
    assert ["state_dict() raised TypeError" in line for line in said.log] == [True]
