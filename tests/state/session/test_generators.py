"""Which ranks of a Session draw the same numbers: at the start, and after a resize. The ranks take turns here."""

import random
from dataclasses import dataclass
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch

from zrun.core.hooks import patches
from zrun.core.ipc.settings import RankSettings
from zrun.formats.checkpoint import start_seed
from zrun.state.components.merged_values import merge
from zrun.state.session import generators as generators_module
from zrun.state.session.epoch_seeding import EpochSeeding
from zrun.state.session.generators import Generators
from zrun.state.session.run_seed import RunSeed
from zrun.state.tensors.rank_values import shared_values, values_of_rank
from zrun.watch.rank.consensus import Consensus
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.mesh import DataParallel
from zrun.worker.startup import seeds

CPU = torch.device("cpu")


def draw():
    return random.random(), np.random.rand(), torch.rand(()).item()  # noqa: NPY002


def seed_all(seed):
    for seed_one in (random.seed, np.random.seed, torch.manual_seed):
        seed_one(seed)


def unseeded(_rank):
    """A set-up that draws from each generator, as the initialization of a model does."""
    random.shuffle(list(range(5000)))
    np.random.rand(5000)  # noqa: NPY002
    torch.rand(5000)


def alike(_rank):
    seed_all(0)


class Exchange:
    """Stands for a Consensus. A first round collects what each rank sends, and the second gives it to all."""

    def __init__(self):
        self.rank = 0
        self.sent = {}

    def gather_on_rank_zero(self, value):
        self.sent[self.rank] = value
        return list(self.sent.values())

    def gather_distinct(self, value):
        return [(sent, 0) for sent in self.gather_on_rank_zero(value)]


@dataclass
class World:
    """A job whose script calls `set_up(rank)` before its loop. Each replica has `width` consecutive ranks."""

    size: int
    set_up: object
    width: int = 1
    has_data: bool = True
    settings: RankSettings = RankSettings(seed_explicit=True)  # noqa: RUF009 - frozen

    def run(self, action):
        """Return what `action(generators, rank)` gives on each rank, once its loop has started."""
        exchange = Exchange()
        for _ in range(2):
            self.warnings = []
            results = [self._run_rank(rank, exchange, action) for rank in range(self.size)]
        return results

    def _run_rank(self, rank, exchange, action):
        exchange.rank = rank
        self.context = RankContext(rank, self.size, 1, self.settings)
        acquired = []

        def acquire(*arguments, original=patches.acquire):
            acquired.append(original(*arguments))
            return acquired[-1]

        with patch.object(patches, "acquire", acquire), patch.object(RankContext, "warn", self.warnings.append):
            try:
                seeds.seed_script(self.context, ["train.py"])
                self.set_up(rank)
                generators = Generators(self.context)
                generators.choose_mode(None, has_data=self.has_data)
                generators.begin(exchange, DataParallel(rank // self.width, self.size // self.width), CPU, None)
                return action(generators, rank)
            finally:
                for hooks in acquired:
                    hooks.remove()

    def draws(self):
        return self.run(lambda *_: draw())

    def save(self, train=lambda _rank: draw()):
        """Return each rank's tensors and values after `train(rank)`, and the numbers that it would draw next."""

        def action(generators, rank):
            generators.begin_epoch(0, is_resumed=False)
            train(rank)
            shards, values = [], {}
            generators.save(shards, values)
            return {shard.name: shard.local for shard in shards}, values, draw()

        return self.run(action)

    def draws_after_resume(self, saves, *, at_top_of_epoch=False):
        values = merge([(values, [rank]) for rank, (_, values, _) in enumerate(saves)], "ddp")
        manifest = SimpleNamespace(values=values, step=10, fingerprint={"rng": "stream"})
        same_world = len(saves) == self.size

        def action(generators, rank):
            source = SimpleNamespace(
                manifest=manifest,
                same_world=same_world,
                values=values_of_rank(manifest, rank) if same_world else shared_values(manifest),
                read_whole_tensor=saves[rank if same_world else 0][0].__getitem__,
            )
            assert generators.resume(source) == []
            if at_top_of_epoch:
                generators.begin_epoch(0, is_resumed=True)
            return draw()

        return self.run(action)


@pytest.fixture(autouse=True)
def _with_short_searches():
    with (
        patch("zrun.state.session.other_loaders._find_persistent_loaders", list),
        patch("zrun.watch.rank.set_up_seeds._MAX_BLOCKS", 30),
    ):
        yield


def groups(draws):
    """For Python, NumPy and torch, return a text such as "0022": the first rank that draws as each rank does."""
    return ["".join(str(column.index(number)) for number in column) for column in zip(*draws, strict=True)]


@pytest.mark.parametrize("seed", [0, 5])
def test_unseeded_replicas_differ_and_their_ranks_agree_whatever_the_jobs_seed(seed):
    world = World(4, unseeded, width=2, settings=RankSettings(seed=seed, seed_explicit=True))
    assert groups(world.draws()) == ["0022"] * 3


@pytest.mark.parametrize("seed", [0, 5])
@pytest.mark.parametrize("by_rank", [False, True])
def test_a_scripts_seed_stands_even_if_it_is_the_jobs(seed, by_rank):
    expected = []
    for rank in range(4):
        seed_all(seed + rank * by_rank)
        expected.append(draw())
    settings = RankSettings(seed=seed, seed_explicit=True)
    assert World(4, lambda rank: seed_all(seed + rank * by_rank), width=2, settings=settings).draws() == expected


def test_each_generator_counts_by_itself():
    assert groups(World(2, lambda _: random.seed(1)).draws()) == ["00", "01", "01"]
    assert groups(World(2, lambda _: torch.manual_seed(0)).draws()) == ["01", "01", "00"]


@pytest.mark.parametrize("seeds_in_loop", [False, True])
def test_unseeded_replicas_shuffle_alike_unless_the_loop_seeds_them(seeds_in_loop):
    world = World(2, unseeded)

    def shuffle_and_draw(generators, rank):
        seeding = EpochSeeding(world.context, generators)
        if seeds_in_loop:
            torch.manual_seed(rank)
        with seeding.preserving_script_rng():
            seeding.seed_shuffle(0)
            order = torch.randperm(50).tolist()
            seeding.keep_shuffle_draws(True)
        return order, torch.rand(()).item()

    assert groups(world.run(shuffle_and_draw)) == ["01" if seeds_in_loop else "00", "01"]


def mixed(rank):
    random.seed(rank)
    np.random.seed(rank % 2)  # noqa: NPY002
    torch.manual_seed(7)


RESIZES = {
    "seeded alike": (World(2, alike), World(4, alike), ["0000"] * 3),
    "seeded alike on one rank": (World(1, alike), World(2, alike), ["00"] * 3),
    "seeded by rank on one rank": (World(1, seed_all), World(2, seed_all), ["01"] * 3),
    "each in its own way": (World(2, mixed), World(4, mixed), ["0123", "0101", "0000"]),
    "unseeded": (World(2, unseeded, width=2), World(4, unseeded, width=2), ["0022"] * 3),
    "other replicas on as many ranks": (World(2, unseeded, width=2), World(2, unseeded), ["01"] * 3),
}


@pytest.mark.parametrize("kind", RESIZES)
def test_generators_that_were_equal_stay_equal_after_a_resize(kind):
    before, after, expected = RESIZES[kind]
    draws = after.draws_after_resume(before.save())
    assert groups(draws) == expected
    assert set(np.ravel(draws)).isdisjoint(np.ravel(after.draws()))  # the first steps' numbers do not come again


def test_generators_that_the_loop_has_seeded_alike_run_on_after_a_resize():
    saves = World(2, unseeded).save(train=alike)
    assert World(3, unseeded).draws_after_resume(saves) == [saves[0][2]] * 3


def test_generators_that_the_loop_has_seeded_by_rank_still_differ_after_a_resize():
    saves = World(2, alike).save(train=seed_all)
    assert groups(World(3, alike).draws_after_resume(saves)) == ["012"] * 3


@pytest.mark.parametrize("kind", RESIZES)
def test_ranks_that_drew_alike_at_the_top_of_an_epoch_still_do_after_a_resize(kind):
    before, after, expected = RESIZES[kind]
    assert groups(after.draws_after_resume(before.save(), at_top_of_epoch=True)) == expected


def test_a_resized_epoch_repeats_what_all_ranks_drew_at_its_top_even_if_they_have_parted_since():
    saves = World(2, alike).save(train=seed_all)
    assert World(3, alike).draws_after_resume(saves, at_top_of_epoch=True) == World(3, alike).draws()


@pytest.mark.parametrize(("size", "repeating"), [(2, 2), (3, 1), (1, 1)])
def test_each_rank_repeats_its_own_draws_and_after_a_resize_only_rank_0(size, repeating):
    before = World(2, seed_all)
    draws = World(size, seed_all).draws_after_resume(before.save(), at_top_of_epoch=True)
    assert draws[:repeating] == before.draws()[:repeating]
    assert set(draws[repeating:]).isdisjoint(before.draws())


@pytest.mark.parametrize(
    ("set_up", "settings", "lines"),
    [
        (unseeded, RankSettings(), 1),
        (alike, RankSettings(), 0),
        (lambda _: torch.manual_seed(4), RankSettings(), 0),
        (unseeded, RankSettings(seed_explicit=True), 0),
        (unseeded, RankSettings(seed=4), 0),
        (unseeded, RankSettings(has_own_seed=True), 1),
        (unseeded, RankSettings(has_own_seed=True, is_shell_line=True), 1),
    ],
)
def test_the_default_seed_is_mentioned_only_if_it_is_in_effect(set_up, settings, lines):
    def set_up_and_mention(rank):
        set_up(rank)
        said.clear()
        run_seed = RunSeed(world.context)
        run_seed.choose(Consensus(0, 1), None)
        run_seed.mention_default(None)

    said = []
    world = World(1, set_up_and_mention, settings=settings)
    with patch.object(seeds, "imports_zrun", return_value=True), patch.object(RankContext, "say", said.append):
        world.draws()
    assert [f"`--set seed={start_seed.current()}`" in line for line in said] == [True] * lines


class DeviceGenerator:
    device = torch.device("cuda")

    def __init__(self):
        self.generator = torch.Generator().manual_seed(0)

    def __getattr__(self, name):
        return getattr(self.generator, name)


def test_a_rank_that_resumes_on_another_device_takes_its_generator_along():
    def on_device(index, count, action):
        devices = tuple(DeviceGenerator() for _ in range(count))
        with (
            patch.object(generators_module, "device_generators", lambda: devices),
            patch.object(generators_module.rng, "device_generators", lambda: devices),
            patch.object(torch.cuda, "current_device", lambda: index),
        ):
            return action(devices[index].generator)

    def save(generator):
        return World(1, alike).save(train=lambda _: torch.rand(9, generator=generator)), generator.get_state()

    def resume(generator):
        World(1, alike).draws_after_resume(saves)
        return generator.get_state()

    saves, state = on_device(5, 8, save)
    assert torch.equal(on_device(1, 4, resume), state)


@pytest.mark.parametrize(
    ("world", "lines"),
    [
        (World(2, alike, has_data=False), 1),
        (World(2, lambda _: random.seed(1), has_data=False), 1),
        (World(2, seed_all, has_data=False), 0),
        (World(2, unseeded, has_data=False), 0),
        (World(4, lambda rank: seed_all(rank // 2), width=2, has_data=False), 0),
        (World(2, alike, has_data=False, settings=RankSettings(rng="derived", seed_explicit=True)), 0),
        (World(2, alike), 0),
    ],
    ids=["alike", "only Python", "by rank", "unseeded", "by replica", "on request", "with data"],
)
def test_a_session_without_data_says_that_equal_seeds_will_part(world, lines):
    world.draws()
    assert ["`rng: stream`" in warning for warning in world.warnings] == [True] * lines
