"""A script's own DataLoader and epoch loop resume exactly. The reference is the same loop without zrun."""

import gc
import io
import itertools
import json
import random
import runpy
import subprocess
import sys
import tarfile
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from tests.state.session.epoch_loops import CrashError, attempt, train, train_with_crashes, wait_for_save
from torch.utils.data import (
    BatchSampler,
    ChainDataset,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    Sampler,
)

from zrun.core.batches.batch_id import any_batch_at
from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.errors import CheckpointError, UsageError
from zrun.core.ipc.heartbeat import StopKind
from zrun.formats.checkpoint.directory import scan
from zrun.state.data.seeding import seed_sample
from zrun.state.marks import track
from zrun.watch.steps.stops import StopHandler
from zrun.worker import Loader, Session

pytestmark = [pytest.mark.forks, pytest.mark.filterwarnings("ignore:.*(set_vital|worker processes)")]

CRASHES = (1, 4, 7)
"""With four batches per epoch: inside the first epoch, between epochs, and before an epoch's last batch."""
READ = []


@pytest.fixture(autouse=True)
def _isolate():
    READ.clear()
    yield
    if dist.is_initialized():
        dist.destroy_process_group()


class Samples:
    def __len__(self):
        return 11

    def __getitem__(self, index):
        READ.append(index)
        return torch.tensor(index)


class Augmented(Samples):
    def __init__(self):
        self.generator = np.random.default_rng()

    def __getitem__(self, index):
        return index + torch.rand(()) + random.random() + self.generator.random()


class CountingSampler(Sampler):
    def __init__(self):
        self.passes, self.generator = 0, np.random.default_rng(1)

    def __iter__(self):
        self.passes += 1
        yield from ((self.generator.permutation(11) + self.passes) % 11).tolist()


class Stream(IterableDataset):
    passes = 0

    def __iter__(self):
        self.passes += 1
        return iter(random.Random(self.passes).sample(range(11), 11))


class Wrapper(IterableDataset):
    def __init__(self, source):
        self.source = source

    def __iter__(self):
        yield from self.source


class SeekableStream(IterableDataset):
    position = 0
    length = 12

    def __iter__(self):
        while self.position < self.length:
            READ.append(self.position)
            self.position += 1
            yield self.position
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def distributed(replicas=2):
    return DataLoader(range(24), 3, sampler=DistributedSampler(range(24), replicas, 0))


def stateful(dataset, *, split=False, **options):
    from torchdata.stateful_dataloader import StatefulDataLoader, sampler

    return StatefulDataLoader(
        dataset, 3, sampler=sampler.StatefulDistributedSampler(dataset, 2, 1) if split else None, **options
    )


class Prefetcher:
    """Reads one batch ahead."""

    def __init__(self, loader, noise=0):
        self.loader, self.noise = loader, noise

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        ready = None
        for raw in self.loader:
            following = raw + (torch.rand(()) if self.noise else 0)
            if ready is not None:
                yield ready
            ready = following
        yield ready


class InThread(Prefetcher):
    def __iter__(self):
        with ThreadPoolExecutor(1) as pool:
            batches = iter(self.loader)
            waiting = deque(pool.submit(next, batches, None) for _ in range(2))
            while (batch := waiting.popleft().result()) is not None:
                waiting.append(pool.submit(next, batches, None))
                yield batch


def fabric():
    from lightning.fabric import Fabric
    from lightning.fabric.plugins.environments import LightningEnvironment

    return Fabric(accelerator="cpu", plugins=LightningEnvironment()).setup_dataloaders(distributed())


LOADERS = {
    "prefetcher": lambda: Prefetcher(Prefetcher(DataLoader(range(11), 3, shuffle=True, num_workers=1))),
    "prefetcher-thread": lambda: InThread(DataLoader(range(11), 3, sampler=CountingSampler())),
    "fabric": fabric,
    "distributed": distributed,
    "shuffled": lambda: DataLoader(Samples(), 3, shuffle=True),
    "generator": lambda: DataLoader(Samples(), 3, shuffle=True, generator=torch.Generator().manual_seed(1)),
    "own-sampler": lambda: DataLoader(Samples(), 3, sampler=CountingSampler()),
    "unbatched": lambda: DataLoader(Samples(), None, sampler=BatchSampler(RandomSampler(Samples()), 3, False)),
    "persistent": lambda: DataLoader(Samples(), 3, shuffle=True, num_workers=1, persistent_workers=True),
    "stream": lambda: DataLoader(Stream(), 3),
    "wrapped-stream": lambda: DataLoader(Wrapper(ChainDataset([Stream(), Stream()])), 6),
    "stateful-shuffled": lambda: stateful(Samples(), shuffle=True, num_workers=1),
    "stateful-distributed": lambda: stateful(range(24), split=True),
    "stateful-stream": lambda: stateful(SeekableStream()),
    "stateful-stream-workers": lambda: stateful(SeekableStream(), num_workers=1),
}


def marks_of(name):
    if name in ("persistent", "stateful-distributed", "fabric"):
        return [pytest.mark.long]
    return [pytest.mark.extended] if name.startswith("stateful") else []


@pytest.mark.parametrize("name", [pytest.param(name, marks=marks_of(name)) for name in LOADERS])
def test_resumed_loop_matches_the_loop_without_zrun(tmp_path, name):
    expected, reads = train(LOADERS[name], session=False), len(READ)
    READ.clear()
    assert train_with_crashes(tmp_path, LOADERS[name], CRASHES) == expected
    if name != "stateful-stream":  # the check of a seek reads as many batches as this epoch has
        assert len(READ) <= reads + 3 * len(CRASHES), "only the batch of a crashed step is loaded twice"


def test_a_stream_with_a_state_seeks_in_a_plain_loader(tmp_path, monkeypatch):
    monkeypatch.setattr(track, "_TIME_SHARE", float("inf"))
    monkeypatch.setattr(SeekableStream, "length", 90)

    def make():
        return DataLoader(SeekableStream(), 3)

    expected = train(make, session=False)
    reads = len(READ)
    READ.clear()
    assert train_with_crashes(tmp_path, make, [25, 55]) == expected
    assert len(READ) <= reads + 2 * 3 * 6, "a restart loads the crashed batch again, and five for the check"


@pytest.mark.long
def test_break_ends_an_epoch_of_an_endless_sampler(tmp_path):
    class Endless(Sampler):
        def __iter__(self):
            return itertools.cycle(range(11))

    def make():
        return DataLoader(Samples(), 3, sampler=Endless())

    assert train_with_crashes(tmp_path, make, [66, 70], limit=70) == train(make, session=False, limit=70)


@pytest.mark.parametrize("rng", ["derived", "stream"])
def test_augmentation_depends_neither_on_restarts_nor_on_workers(tmp_path, rng):
    expected = train_with_crashes(tmp_path / "a", lambda: DataLoader(Augmented(), 3, shuffle=True), [], {"rng": rng})
    values = [value for *_, batch in json.loads(expected)[0] if isinstance(batch, list) for value in batch]
    assert len(set(values)) == 33
    resumed = train_with_crashes(
        tmp_path / "b", lambda: DataLoader(Augmented(), 3, shuffle=True, num_workers=2), CRASHES, {"rng": rng}
    )
    assert resumed == expected


def test_a_prefetched_stream_resumes_exactly(tmp_path):
    """The wrapper starts its DataLoader within the stream's own random numbers, so only the batches are as without zrun."""

    def make():
        return Prefetcher(DataLoader(Stream(), 3))

    def batches(result):
        return [item for item in json.loads(result)[0] if isinstance(item[2], list)]

    resumed = train_with_crashes(tmp_path / "a", make, CRASHES)
    assert resumed == train_with_crashes(tmp_path / "b", make, [])
    assert batches(resumed) == batches(train(make, session=False))


def test_a_prefetching_thread_never_swaps_the_generators_of_the_script(tmp_path):
    """A step may be running meanwhile. It would draw from the wrong generator, or have its draws undone."""
    seeds = set()

    class Unsized(Sampler):
        def __iter__(self):
            for index in range(200):  # several chunks
                seeds.add(torch.initial_seed())
                yield index

    class AllInThread(Prefetcher):
        def __iter__(self):
            with ThreadPoolExecutor(1) as pool:
                yield from pool.submit(lambda: [*iter(self.loader)]).result()

    torch.manual_seed(3)
    loader = DataLoader(range(200), sampler=Unsized())
    take(tmp_path, AllInThread(loader), 2)
    assert seeds == {3}


def test_augmentation_in_a_prefetcher_resumes_exactly(tmp_path):
    def make():
        return Prefetcher(DataLoader(Samples(), 3, shuffle=True, num_workers=1), noise=1)

    assert train_with_crashes(tmp_path / "a", make, CRASHES) == train_with_crashes(tmp_path / "b", make, [])


@pytest.mark.parametrize(
    ("iterate", "message"),
    [
        (lambda self: itertools.islice(self.loader, 2), "fewer batches"),
        (lambda self: itertools.chain(self.loader, [torch.ones(1)]), "more batches"),
        (lambda _: iter([torch.ones(1)]), "does not start a new pass"),
    ],
)
def test_a_wrapper_that_changes_the_batches_is_refused(tmp_path, iterate, message):
    with pytest.raises(UsageError, match=message):
        take(tmp_path, type("Odd", (Prefetcher,), {"__iter__": iterate})(distributed()), 6)


@pytest.mark.parametrize("limit", [None, 3])
def test_epoch_loop_over_a_loader(tmp_path, limit):
    expected = train(lambda: list(torch.arange(12).split(3)), session=False, limit=limit)
    assert expected == train_with_crashes(
        tmp_path, lambda: Loader(range(12), global_batch=3, shuffle=False), [1, 3, 4], limit=limit
    )


def take(folder, loader, total, **settings):
    with attempt(folder, allow_changed=["total_steps"], **settings), Session(data=loader) as run:
        return [(run.batch_id, batch.tolist()) for batch in run.steps(total)]


def test_steps_cycles_through_epochs_and_calls_set_epoch(tmp_path):
    loader, expected = distributed(), []
    for epoch in range(3):
        loader.sampler.set_epoch(epoch)
        expected += [batch.tolist() for batch in loader]
    seen = [item for total in (2, 4, 12) for item in take(tmp_path, distributed(), total)]
    assert [batch for _, batch in seen] == expected
    assert [name[:10] for name, _ in seen] == [f"e{at // 4}-s{at + 1:06d}" for at in range(12)]


@pytest.mark.parametrize("name", ["shuffled", "stream"])
def test_quarantined_batches_are_skipped(tmp_path, name):
    def run(folder, total, **settings):
        torch.manual_seed(0)
        return take(tmp_path / folder, LOADERS[name](), total, **settings)

    everything = run("a", 10)
    bad = [everything[at][0] for at in (3, 4, 7)]
    assert run("b", 3) + run("b", 7, quarantined=bad) == [item for item in everything if item[0] not in bad]


@pytest.mark.parametrize("make", [LOADERS["shuffled"], LOADERS["stream"], lambda: Loader(range(12), global_batch=3)])
@pytest.mark.parametrize("ordinals", [range(4, 7), range(3, 10)], ids=["into-the-next-epoch", "a-whole-epoch"])
def test_a_rollback_skips_batches_by_ordinal(tmp_path, make, ordinals):
    def run(total, **settings):
        torch.manual_seed(0)
        return take(tmp_path, make(), total, save_every_steps=2, keep_last=9, **settings)

    everything = run(14)
    with pytest.raises(CheckpointError, match="no complete checkpoint of step 3"):
        run(14, rollback_step=3)
    again = run(14 - len(ordinals), rollback_step=2, quarantined=list(map(any_batch_at, ordinals)))
    assert again == [item for ordinal, item in enumerate(everything, 1) if ordinal > 2 and ordinal not in ordinals]


@pytest.mark.parametrize("make", [distributed, lambda: Loader(range(12), global_batch=3)])
def test_checkpoint_interval_in_epochs(tmp_path, make):
    for total in (5, 18):
        take(tmp_path, make(), total, save_every_epochs=2, keep_last=9)
    assert sorted(one.manifest.step for one in scan(tmp_path)) == [5, 8, 16, 18]


def test_fewer_replicas_continue_at_the_same_place_in_the_epoch(tmp_path, capsys):
    take(tmp_path, distributed(2), 3)
    rest = take(tmp_path, distributed(1), 5)
    assert [batch for _, batch in rest] == [batch.tolist() for batch in distributed(1)][6:]
    assert "the global batch changes from 6 to 3 samples" in capsys.readouterr().err


def test_a_state_without_a_position_in_samples_continues_at_the_same_fraction(tmp_path, capsys):
    with patch("zrun.state.resize.resizer.Resizer.record", return_value=None):
        take(tmp_path, distributed(2), 3)
    rest = take(tmp_path, distributed(1), 5, strict=False)
    assert [batch for _, batch in rest] == [batch.tolist() for batch in distributed(1)][6:]
    assert "inexact-resume" in capsys.readouterr().err


def test_other_data_is_refused_and_another_order_is_reported(tmp_path):
    take(tmp_path, distributed(), 2)
    with pytest.raises(CheckpointError, match="data: saved"):
        take(tmp_path, DataLoader(range(12), 3), 4)
    with pytest.raises(ResumeRiskError, match="yields other data"):
        take(tmp_path, DataLoader(range(24), 3, sampler=DistributedSampler(range(24), 2, 0, seed=5)), 4)


def stop_after(step):
    return patch.object(StopHandler, "on_step_end", lambda _, at: StopKind.STOP if at == step else StopKind.NONE)


@pytest.mark.parametrize("name", ["shuffled", "stream"])
def test_stopped_epoch_loop_resumes_exactly(tmp_path, name):
    seen = []
    for step in CRASHES:
        with attempt(tmp_path), stop_after(step), pytest.raises(SystemExit, match="0"):
            train(LOADERS[name], session=True, seen=seen)
    with attempt(tmp_path):
        assert train(LOADERS[name], session=True, seen=seen) == train(LOADERS[name], session=False)


def run_script(folder, source):
    (path := folder / "script.py").write_text(source)
    with attempt(folder / "checkpoints"):
        runpy.run_path(str(path), {"run": Session(data=distributed()), "tqdm": lambda batches: batches})


def risk(message, *, expected):
    return pytest.raises(ResumeRiskError, match=message) if expected else nullcontext()


@pytest.mark.parametrize(
    ("body", "reported"),
    [
        ("for batch in run.batches(): pass", False),
        ("bar = tqdm(run.batches())\n for batch in bar: assert len(bar) == 4", False),
        ("bar = run.batches()\n for i, batch in enumerate(bar, run.batch_index): assert i + 1 == run.step", False),
        ("bar = tqdm(run.batches())\n for i, batch in enumerate(bar): pass", True),
        ("def callee(batches): list(enumerate(batches))\n callee(run.batches())", True),
        ("if run.batch_index == 0: pass\n for i, batch in enumerate(run.batches()): pass", True),
    ],
)
def test_count_that_restarts_in_a_resumed_epoch_is_reported(tmp_path, body, reported):
    source = f"for epoch in run.epochs(1):\n {body}"
    with stop_after(2), pytest.raises(SystemExit):
        run_script(tmp_path, source)
    with risk("restarts at 0", expected=reported):
        run_script(tmp_path, source)


@pytest.mark.parametrize(
    ("line", "reported"),
    [
        ("best = run.state.get('best', 9)", True),
        ("best = run.state.setdefault('best', 9)", True),
        ("run.state.setdefault('best', 9); run.state['bad'] = 0; losses = run.state.setdefault('losses', [])", False),
    ],
)
def test_reading_state_before_it_is_restored_is_reported(tmp_path, line, reported):
    with risk("run.state is read before", expected=reported):
        run_script(tmp_path, f"{line}\nfor epoch in run.epochs(1): list(run.batches())")


@pytest.mark.parametrize("cumulative", [False, True])
def test_dataset_with_set_epoch_is_audited(tmp_path, cumulative):
    class Reshuffled(Samples):
        def __init__(self):
            self.samples, self.epoch, self.offset = list(range(11)), 0, 0

        def set_epoch(self, epoch):
            self.epoch = epoch
            if cumulative:
                random.Random(epoch).shuffle(self.samples)

        def __getitem__(self, index):
            return self.samples[index] + self.epoch + self.offset

    def make():
        return DataLoader(Reshuffled(), 3)

    with risk("dataset.samples", expected=cumulative):
        assert train_with_crashes(tmp_path, make, CRASHES) == train(make, session=False)


class CountsPasses(IterableDataset):
    def __init__(self):
        self.passes = 0

    def __iter__(self):
        self.passes += 1
        return iter(random.Random(self.passes).sample(range(11), 11))


class ShufflesByEpoch(IterableDataset):
    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(random.Random(self.epoch + 1).sample(range(11), 11))


def test_following_the_hint_about_persistent_workers_keeps_each_epochs_order(tmp_path):
    def original():
        return DataLoader(CountsPasses(), 3, num_workers=1, persistent_workers=True)

    def as_hinted():
        return DataLoader(ShufflesByEpoch(), 3, num_workers=1)

    with attempt(tmp_path / "original"), pytest.raises(ResumeRiskError) as raised:
        train(original, session=True)
    assert "set_epoch(epoch)" in raised.value.hint

    def batches_of(result):
        return [entry for entry in json.loads(result)[0] if isinstance(entry[2], list)]

    expected = batches_of(train(original, session=False))
    assert len({tuple(samples) for _, index, samples in expected if index == 0}) == 3
    assert batches_of(train_with_crashes(tmp_path / "hinted", as_hinted, CRASHES)) == expected


def test_epoch_seeds_of_an_unseeded_script_are_restored(tmp_path):
    class Noise(IterableDataset):
        def __iter__(self):
            return (torch.rand(()) + random.random() + np.random.rand() for _ in range(3))  # noqa: NPY002

    def run(folder, total, entropy):
        seed_sample(entropy)
        return [batch for _, batch in take(tmp_path / folder, DataLoader(Noise(), None), total, rng="derived")]

    expected = run("a", 9, 0)
    assert len(set(expected)) == 9
    assert run("b", 2, 0) + run("b", 6, 1) + run("b", 9, 2) == expected


def test_steps_calls_set_epoch_of_a_wrapped_stream(tmp_path):
    class Epoch(Wrapper):
        def set_epoch(self, epoch):
            self.source = [epoch]

    assert [batch for _, batch in take(tmp_path, DataLoader(ChainDataset([Epoch([9])])), 2)] == [[0], [1]]


def test_save_after_early_stopping_continues_with_the_next_epoch(tmp_path):
    seen = []
    for _ in range(2):
        with attempt(tmp_path):
            run = Session(data=distributed())
            for epoch in run.epochs(range(1, 9)):
                seen.append((epoch, len(list(run.batches()))))
                break
            run.save()
    assert seen == [(1, 4), (2, 4)]


def test_weight_change_before_the_inner_loop_is_reported_when_repeated(tmp_path):
    def script():
        model = torch.nn.Linear(1, 1)
        with attempt(tmp_path, save_every_steps=1), Session(model=model, data=distributed()) as run:
            for _ in run.epochs(1):
                model.reset_parameters()
                list(itertools.islice(run.batches(), 2))
                wait_for_save(run)
                raise CrashError

    with pytest.raises(CrashError):
        script()
    with pytest.raises(ResumeRiskError, match="ran twice"):
        script()


@pytest.mark.parametrize(
    ("data", "body", "message"),
    [
        (None, lambda run: list(run.epochs(1)), "requires a DataLoader"),
        (None, lambda run: list(run.steps(1)), "checkpoint.every is in epochs"),
        ([1], lambda run: list(run.epochs(1)), "without a call of run.batches"),
        ([1], lambda run: run.batches(), "once per epoch"),
        ([1], lambda run: [enumerate(run.batches()) for _ in run.epochs(1)], "restarts at 0"),
        ([], lambda run: list(run.steps(1)), "yields no batch"),
    ],
)
def test_misuse_is_reported(tmp_path, data, body, message):
    with (
        attempt(tmp_path, save_every_epochs=1),
        Session(data=None if data is None else DataLoader(data)) as run,
        pytest.raises((UsageError, ResumeRiskError), match=message),
    ):
        body(run)


@pytest.mark.extended
@pytest.mark.long
def test_accelerate_and_sampler_checks_on_two_ranks(tmp_path):
    command = [sys.executable, "-m", "tests.state.session.two_ranks_program", tmp_path / "ranks"]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], check=False)
    assert done.returncode == 0, "\n".join(path.read_text() for path in tmp_path.glob("ranks/*.out"))


@pytest.mark.long
@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.filterwarnings("ignore::ResourceWarning")  # WebDataset does not close its shards
def test_webdataset_recipe(tmp_path, workers):
    import webdataset as wds

    urls = [str(tmp_path / f"{shard}.tar") for shard in range(4)]
    for shard, url in enumerate(urls):
        with tarfile.open(url, "w") as archive:
            for number in range(3 * shard + 10, 3 * shard + 13):
                entry = tarfile.TarInfo(f"{number}.cls")
                entry.size = 2
                archive.addfile(entry, io.BytesIO(b"%d" % number))

    class Shards(IterableDataset):
        def set_epoch(self, epoch):
            self.epoch = epoch

        def __iter__(self):
            order = random.Random(self.epoch).sample(urls, len(urls))
            source = wds.WebDataset(order, shardshuffle=False, nodesplitter=wds.split_by_node)
            return iter(source.shuffle(1000, rng=random.Random(self.epoch)).decode().rename(x="cls"))

    def make():
        return DataLoader(Shards(), 3, num_workers=workers)

    assert train_with_crashes(tmp_path / "run", make, CRASHES) == train(make, session=False)
    gc.collect()  # while the warning is ignored


@pytest.mark.long
@pytest.mark.parametrize("workers", [0, 2])
def test_hugging_face_streaming_recipes(tmp_path, workers):
    from datasets import IterableDataset as HubStream
    from datasets.distributed import split_dataset_by_node

    def read(shards):
        yield from ({"x": 6 * shard + at} for shard in shards for at in range(6))

    def stream(shuffle):
        data = HubStream.from_generator(read, gen_kwargs={"shards": [0, 1, 2, 3]})
        return split_dataset_by_node(data.shuffle(seed=0, buffer_size=4) if shuffle else data, 1, 2)

    def shuffled():
        return DataLoader(stream(True), 3, num_workers=workers)

    def seeking():
        return stateful(stream(False), num_workers=workers)

    assert train_with_crashes(tmp_path / "a", shuffled, CRASHES) == train(shuffled, session=False)
    for set_epoch in (True, False):
        expected = train(seeking, session=False, set_epoch=set_epoch)
        assert train_with_crashes(tmp_path / str(set_epoch), seeking, CRASHES, set_epoch=set_epoch) == expected

    def losing_its_buffer():
        return stateful(stream(True))

    assert train_with_crashes(tmp_path / "b", losing_its_buffer, [3]) == train(losing_its_buffer, session=False)
