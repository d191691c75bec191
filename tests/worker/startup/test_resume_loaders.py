"""Which passes of a DataLoader get new random samples in a script that resumes by itself, and what stays as it was."""

import random
from contextlib import contextmanager, nullcontext
from itertools import chain, islice
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    IterableDataset,
    RandomSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from zrun.core.ipc.settings import RankSettings
from zrun.formats.script_saves.history import SaveId
from zrun.restart.script_saves import hooks as script_saves
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.set_up_seeds import SetUpSeeds
from zrun.watch.steps.training import training_of
from zrun.worker.startup.resume_seeds import ResumeSeeds

pytestmark = pytest.mark.forks

SIZE = 10_000


class Offsets(IterableDataset):
    def __iter__(self):
        own_generator = random.Random(torch.utils.data.get_worker_info().seed)
        while True:
            yield own_generator.randrange(SIZE)


class Crops(Dataset):
    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        return random.randrange(SIZE)


def with_replacement(**options):
    return DataLoader(range(SIZE), 4, sampler=RandomSampler(range(SIZE), replacement=True), **options)


def weighted(*, replacement=True, **options):
    return DataLoader(range(SIZE), 4, sampler=WeightedRandomSampler([1] * SIZE, SIZE, replacement), **options)


RANDOM = {
    "replacement": with_replacement,
    "replacement in workers": lambda: with_replacement(num_workers=1),
    "weighted": weighted,
    "weighted in workers": lambda: weighted(num_workers=1),
    "offsets in workers": lambda: DataLoader(Offsets(), 4, num_workers=2),
    "crops in persistent workers": lambda: DataLoader(Crops(), 4, num_workers=1, persistent_workers=True),
}
KEPT = {
    "shuffle": lambda: DataLoader(range(SIZE), 4, shuffle=True),
    "shuffle in workers": lambda: DataLoader(range(SIZE), 4, shuffle=True, num_workers=1),
    "weighted without replacement": lambda: weighted(replacement=False),
    "own sampler seed": lambda: DataLoader(
        range(SIZE), 4, sampler=RandomSampler(range(SIZE), replacement=True, generator=torch.Generator())
    ),
    "own worker seed": lambda: DataLoader(Crops(), 4, num_workers=1, generator=torch.Generator()),
}


@contextmanager
def attempt(number, *, has_loaded=True, world_size=1, is_shared=True, saved_step=30, **settings):
    """Stand for a rank that zrun has seeded like all others, and whose earlier attempt has left a checkpoint."""
    rank = RankContext(0, world_size, number, RankSettings(**settings))
    rank.warn = pytest.fail
    torch.manual_seed(7)
    rank.part(SetUpSeeds).record("torch", 7)
    resumption = SimpleNamespace(
        has_loaded_own=lambda: has_loaded, awaits_load=lambda: not has_loaded, has_resumed_unseen=False
    )
    resumption.loaded_save = SaveId(number - 1, saved_step)
    handover = SimpleNamespace(is_shared=lambda _: is_shared)
    tracker = SimpleNamespace(paused=nullcontext, resumption=resumption, handover=handover)
    seeds = ResumeSeeds(rank, shares_torch_seed=lambda: True)
    if number > 1:
        rank.shuffle_again = seeds._shuffle_again
        seeds._watch("torch", torch)
        seeds._watch_loaders(torch.utils.data)
    try:
        with patch.object(script_saves, "current", lambda: tracker):
            yield rank
    finally:
        for hooks in seeds._patches.values():
            hooks.remove()


def first_batches(loader):
    return [tuple(batch.tolist()) for batch in islice(loader, 4)]


def read(make_loader, number, **options):
    """Return the first batches, and a random split that the set-up makes after it has looked at them."""
    with attempt(number, **options):
        return first_batches(make_loader()), torch.randperm(SIZE).tolist()


@pytest.mark.parametrize("kind", RANDOM)
def test_each_resume_draws_other_samples_and_the_same_split(kind):
    batches, splits = zip(*(read(RANDOM[kind], number) for number in (1, 2, 3)), strict=True)
    assert len(set().union(*batches)) == 12
    assert splits[0] == splits[1] == splits[2]


@pytest.mark.parametrize("kind", KEPT)
def test_an_order_without_replacement_and_the_scripts_own_generator_stay(kind):
    assert read(KEPT[kind], 2) == read(KEPT[kind], 1)


@pytest.mark.parametrize("kind", ["weighted", "offsets in workers"])
def test_equal_ranks_stay_equal_although_one_has_yet_to_learn_of_the_load(kind):
    first, second = (read(RANDOM[kind], 2, world_size=2, has_loaded=has_loaded) for has_loaded in (True, False))
    assert first == second != read(RANDOM[kind], 1)


@pytest.mark.parametrize(
    "options", [{"has_loaded": False}, {"world_size": 2, "is_shared": False}, {"capture_loop": True}], ids=str
)
def test_nothing_changes_before_the_load_on_separate_disks_or_in_a_captured_loop(options):
    assert read(weighted, 2, **options) == read(weighted, 1)


@pytest.mark.parametrize(
    "act",
    [
        lambda _: torch.manual_seed(1),
        lambda _: torch.set_rng_state(torch.Generator().manual_seed(7).get_state()),
        lambda rank: setattr(training_of(rank), "is_in_fit", True),
    ],
    ids=["seeded", "restored", "Lightning"],
)
def test_a_script_or_framework_that_is_in_charge_is_left_alone(act):
    seen = []
    for number in (1, 2):
        with attempt(number) as rank:
            act(rank)
            seen.append(first_batches(weighted()))
    assert seen[0] == seen[1]


SHUFFLED = {
    "shuffle": lambda: DataLoader(range(403), 4, shuffle=True),
    "workers": lambda: DataLoader(range(403), 4, shuffle=True, num_workers=1),
    "subset": lambda: DataLoader(range(SIZE), 4, sampler=SubsetRandomSampler(range(5, 408))),
    "unbatched": lambda: DataLoader(range(403), None, shuffle=True, collate_fn=lambda index: torch.tensor([index])),
}


def read_pass(make_loader, number, taken=1, backward_passes=1, **options):
    """Return a whole pass, in which the first update follows the `taken` batches."""
    with attempt(number, **options) as rank:
        iterator = iter(make_loader())
        batches = list(islice(iterator, taken))
        if number > 1:
            rank.shuffle_again(backward_passes)
        return [batch.tolist() for batch in (*batches, *iterator)]


@pytest.mark.parametrize("kind", SHUFFLED)
@pytest.mark.parametrize(("taken", "backward_passes"), [(1, 1), (2, 1), (8, 8)])
def test_a_loop_that_has_skipped_nothing_gets_the_rest_in_a_new_order(kind, taken, backward_passes):
    first, second, third = (read_pass(SHUFFLED[kind], number, taken, backward_passes) for number in (1, 2, 3))
    assert first[12:30] != second[12:30] != third[12:30]
    assert list(map(len, second)) == list(map(len, first))
    assert sorted(chain(*second)) == sorted(chain(*first))


@pytest.mark.parametrize("kind", SHUFFLED)
def test_a_loop_that_skips_its_finished_batches_keeps_its_order(kind):
    assert read_pass(SHUFFLED[kind], 2, taken=31) == read_pass(SHUFFLED[kind], 1)


def test_a_loop_that_skips_its_only_finished_batch_keeps_its_order():
    assert read_pass(SHUFFLED["shuffle"], 2, taken=2, saved_step=1) == read_pass(SHUFFLED["shuffle"], 1)


def test_ranks_that_take_turns_in_a_shared_order_agree_on_it():
    first, second, third = (read_pass(SHUFFLED["shuffle"], 2, taken=rank + 1, world_size=3) for rank in range(3))
    assert first == second == third


class SkippingBatchSampler(BatchSampler):
    def __iter__(self):
        yield from islice(super().__iter__(), 30, None)


@pytest.mark.parametrize(
    "make_loader",
    [
        lambda: DataLoader(range(403), batch_sampler=SkippingBatchSampler(RandomSampler(range(403)), 4, False)),
        lambda: DataLoader(range(403), 4, shuffle=True, generator=torch.Generator()),
    ],
)
def test_a_sampler_that_skips_or_has_its_own_generator_keeps_its_order(make_loader):
    assert read_pass(make_loader, 2) == read_pass(make_loader, 1)
