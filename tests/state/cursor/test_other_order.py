"""A resume reads a stream up to its position, unless the stream declares that it has none."""

import itertools
import random

import pytest
import torch
from tests.state.cursor.loops import Rows, attempt, count_load, loads
from torch.utils.data import DataLoader, IterableDataset

from zrun.state.loaders.outcome import Quality, SeekOutcome
from zrun.state.loaders.resampling import NOT_READ_AGAIN, has_declared_end, has_position

pytestmark = pytest.mark.forks

REPORT = (NOT_READ_AGAIN.risk, NOT_READ_AGAIN.what)
unseeded = random.SystemRandom().random


class Endless(IterableDataset):
    def __init__(self, sample):
        self.sample = sample
        if sample is resampled:
            self.zrun_has_position = False

    def __iter__(self):
        for row in itertools.count():
            count_load()
            yield self.sample(row)


def resampled(_row):
    return {"input": unseeded(), "mask": 1}


def train(sample, saved=None, stop=None, gather=None, **options):
    def make():
        return DataLoader(Endless(sample), 2, **options)

    return attempt(make, saved, stop and (0, stop), epochs=1, limit=110, gather=gather)


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.long)])
def test_each_restart_of_a_resampled_stream_trains_at_once(said, workers):
    _, saved = train(resampled, stop=100, num_workers=workers)
    for stop in (105, None):
        steps, saved = train(resampled, saved, stop, num_workers=workers)
        assert len(steps) == 5
        assert loads.value < 40
    assert set(said.risks) == {REPORT}


def test_other_batches_do_not_end_the_reading(said):
    def blurred(row):
        return row + unseeded() / 2

    _, saved = train(blurred, stop=100)
    steps, _ = train(blurred, saved)
    assert steps[0][0].startswith("tensor([200.")
    assert [code for code, _ in said.risks] == ["batch-differs"]
    assert REPORT not in said.risks


def test_a_stream_that_shares_its_generator_with_the_steps_resumes_exactly(said):
    def masked(row):
        return row + torch.rand(())

    _, saved = train(masked, stop=100)
    assert train(masked, saved)[0] == train(masked)[0][100:]
    assert said.risks == []


def test_all_ranks_read_if_one_has_a_position(said):
    _, saved = train(resampled, stop=100)
    train(resampled, saved, gather=lambda own: [own, SeekOutcome(Quality.FAILED)])
    assert loads.value >= 220
    assert REPORT not in said.risks


@pytest.mark.extended
def test_only_shards_that_webdataset_draws_anew_have_no_position():
    import webdataset as wds
    from accelerate.data_loader import IterableDatasetShard

    class OwnOrder(wds.ResampledShards):
        def __iter__(self):
            return iter(self.urls)

    urls = "shard-{0..7}.tar"
    drawn = wds.WebDataset(urls, resampled=True, shardshuffle=False).shuffle(100)
    ordered = wds.WebDataset(urls, shardshuffle=8).shuffle(100)
    seeded = wds.DataPipeline(wds.ResampledShards(urls, deterministic=True))

    for stream in (drawn, wds.WebLoader(drawn).unbatched(), wds.RandomMix([drawn, drawn]), IterableDatasetShard(drawn)):
        assert not has_position(DataLoader(stream))
        assert not has_declared_end(DataLoader(stream))
    for stream in (ordered, seeded, wds.RandomMix([drawn, ordered]), wds.DataPipeline(OwnOrder(urls)), Endless(drawn)):
        assert has_position(DataLoader(stream))

    assert has_declared_end(DataLoader(drawn.with_epoch(100)))
    drawn.zrun_has_position = True
    assert has_position(DataLoader(drawn))


def test_a_stream_with_a_state_keeps_its_position(said):
    class Noisy(Rows):
        def sample(self, _worker):
            return unseeded()

    def make():
        return DataLoader(Noisy(), 1)

    _, saved = attempt(make, stop=(0, 100), epochs=1)
    assert len(attempt(make, saved, epochs=1)[0]) == 21
    assert REPORT not in said.risks
