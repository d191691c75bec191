"""Which calls of a restarted script count as a restore of a generator, which then gets no new seed."""

import random
from types import SimpleNamespace

import pytest
import torch

from zrun.watch.rank.set_up_seeds import SetUpSeeds
from zrun.worker.startup.read_states import MAX_READS, ReadStates
from zrun.worker.startup.resume_seeds import ResumeSeeds


@pytest.fixture
def restored():
    set_up = SetUpSeeds(None)
    rank = SimpleNamespace(part=lambda _: set_up, warn=pytest.fail, attempt=2, is_forked_child=False)
    seeds = ResumeSeeds(rank, shares_torch_seed=lambda: False)
    seeds._watch("torch", torch)
    seeds._watch("random", random)
    yield set_up.restored
    for hooks in seeds._patches.values():
        hooks.remove()


def train_compiled():
    torch.compiler.reset()
    torch.compile(torch.nn.Embedding(4, 4), backend="aot_eager")(torch.tensor([1])).sum().backward()


def test_compiling_is_no_restore(restored):
    train_compiled()
    assert not restored


def test_a_saved_state_is_a_restore_although_an_equal_one_was_read_and_put_back(restored):
    saved = torch.default_generator.get_state()
    torch.set_rng_state(torch.get_rng_state())
    torch.set_rng_state(new_state=torch.get_rng_state().clone())
    assert not restored
    torch.set_rng_state(saved)
    assert restored == {"torch"}


def test_a_restore_stands_when_its_state_is_read_back(restored):
    torch.set_rng_state(torch.default_generator.get_state())
    torch.set_rng_state(torch.get_rng_state().clone())
    assert restored == {"torch"}


def test_a_saved_state_of_python_is_a_restore_although_an_equal_one_was_read(restored):
    random.setstate((*random.getstate(),))
    assert restored == {"random"}


def test_the_states_of_several_devices_are_compared_by_content():
    reads = ReadStates()
    first, second = torch.arange(32, dtype=torch.uint8).split(16)
    reads.add([first, second])
    assert not reads.put_back([second, first])
    assert reads.put_back([first.clone(), second.clone()])


def test_only_the_latest_reads_are_kept():
    reads = ReadStates()
    states = [object() for _ in range(MAX_READS + 1)]
    for state in states:
        reads.add(state)
    assert [reads.put_back(state) for state in states[:2]] == [False, True]
