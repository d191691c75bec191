"""The copy at a fault holds exactly the last finished step, or is refused. One process."""

import os
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
import torch
from torch import nn

from zrun.core.errors import CheckpointError
from zrun.core.host import syscalls
from zrun.state.components.progress import Progress
from zrun.state.components.replicas import Replicas
from zrun.state.components.train_state import TrainState
from zrun.state.components.verified_state import capture
from zrun.state.disk.restore import read_progress
from zrun.state.snapshot import index
from zrun.state.snapshot.fault_copy import FaultCopy
from zrun.state.snapshot.files import SnapshotPaths
from zrun.state.snapshot.index import AssembledSnapshot, SnapshotKey
from zrun.state.snapshot.merge import SnapshotReader
from zrun.state.snapshot.slot import CopyOrigin, Slot
from zrun.watch.rank.consensus import Consensus


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.norm, self.last = nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        made: torch.Tensor = self.last(self.norm(self.first(x)))
        return made


class Job:
    """One rank that trains by hand."""

    def __init__(self, places: SnapshotPaths, **extras: Any) -> None:
        torch.manual_seed(0)
        self.places = places
        self.net = Net()
        self.optimizer: torch.optim.Optimizer = torch.optim.AdamW(self.net.parameters(), lr=0.1)
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 2)
        self.train_state = TrainState(self.net, self.optimizer, self.scheduler, extras=extras)
        self.copy = FaultCopy(
            self.train_state, places.page, Slot(places.fault), CopyOrigin("toy", 1, 0, 1, {"seed": 3}), 1
        )
        self.step = 0

    def top(self) -> dict[str, Any]:
        progress = Progress(self.step, {}, f"b{self.step}", {"seen": self.step}, [], "single")
        self.copy.step_done(progress, partial(dict, data=self.step))
        return self.everything()

    def everything(self) -> dict[str, Any]:
        shards, values = self.train_state.flatten()
        return {shard.name: shard.local.clone() for shard in shards} | {"values": values}

    def backward(self) -> None:
        self.net(torch.randn(6, 4)).square().mean().backward()

    def rest(self) -> None:
        self.optimizer.step()
        self.scheduler.step()
        self.optimizer.zero_grad()
        self.step += 1

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.top()
            self.backward()
            self.rest()

    def recalled(self, step: int) -> AssembledSnapshot:
        memory = index.build_index({0: self.places}, "toy")
        found = memory.assemble(SnapshotKey(1, step, at_fault=True), [0])
        assert isinstance(found, AssembledSnapshot), found
        return found

    def frozen_in(self, step: int) -> list[str]:
        """What a restarted job that resumes from memory does not train."""
        restarted = Job(self.places)
        restarted.copy.close()
        with SnapshotReader(self.recalled(step), 0, 1) as source:
            restarted.train_state.load(source)
            restarted.train_state.resume(source)
        return [name for name, parameter in restarted.net.named_parameters() if not parameter.requires_grad]

    def same_as(self, before: dict[str, Any], step: int) -> None:
        """A restarted job that loads what lies in memory has the very same."""
        restarted = Job(self.places)
        restarted.copy.close()
        restarted.train(0)
        with SnapshotReader(self.recalled(step), 0, 1) as source:
            restarted.train_state.load(source)
        after = restarted.everything()
        assert after["values"] == before["values"]
        assert all(torch.equal(after[name], before[name]) for name in before if name != "values")
        assert after.keys() == before.keys()


@pytest.fixture
def places() -> Iterator[SnapshotPaths]:
    handles = [syscalls.anonymous_file(name) for name in ("page", "a", "b", "c")]
    paths = [f"/proc/self/fd/{handle}" for handle in handles]
    yield SnapshotPaths(paths[0], tuple(paths[1:3]), paths[3])
    for handle in handles:
        os.close(handle)


def test_in_the_middle_of_a_backward_the_state_is_that_of_the_step_before(places: SnapshotPaths) -> None:
    job = Job(places)
    job.train(5)
    before = job.top()
    job.backward()
    mean = job.net.norm.running_mean
    assert mean is not None
    assert not torch.equal(mean, before["model/norm.running_mean"])
    assert job.copy.take()[0] == 5
    job.same_as(before, 5)


def test_while_gradients_are_added_up_the_state_is_that_of_the_last_optimizers_step(places: SnapshotPaths) -> None:
    job = Job(places)
    job.train(4)
    before = job.top()
    for _ in range(2):
        job.backward()
        job.scheduler.step()
    job.backward()
    assert job.copy.take()[0] == 4
    job.same_as(before, 4)


def test_no_copy_is_possible_between_the_optimizer_step_and_the_next_iteration(places: SnapshotPaths) -> None:
    job = Job(places)
    job.train(4)
    job.top()
    job.backward()
    job.rest()
    assert job.copy.take() is None
    before = job.top()
    assert job.copy.take()[0] == 5
    job.same_as(before, 5)


def test_a_rank_that_fails_inside_its_optimizer_step_has_no_copy(places: SnapshotPaths) -> None:
    job = Job(places)
    job.train(4)
    job.top()
    answers = []
    hook = job.optimizer.register_step_pre_hook(lambda *_: answers.append(job.copy.take()))
    job.backward()
    job.rest()
    hook.remove()
    assert answers == [None]


def test_a_weight_that_was_changed_by_hand_before_the_optimizer_is_noticed(places: SnapshotPaths) -> None:
    job = Job(places)
    job.train(4)
    job.top()
    with torch.no_grad():
        job.net.last.weight.mul_(2)
    with pytest.raises(CheckpointError, match=r"model/last\.weight was changed"):
        job.copy.take()


def test_weights_that_an_evaluation_put_in_their_place_by_way_of_data_are_noticed(places: SnapshotPaths) -> None:
    job = Job(places)
    job.train(4)
    job.top()
    average = [torch.zeros_like(parameter) for parameter in job.net.parameters()]
    for parameter, other in zip(job.net.parameters(), average, strict=True):
        parameter.data.copy_(other)
    with pytest.raises(CheckpointError, match=r"was changed before the optimizer's step"):
        job.copy.take()


def test_a_net_that_is_frozen_within_each_step_is_kept_as_it_is_at_the_steps_end(places: SnapshotPaths) -> None:
    job = Job(places)
    for _ in range(5):
        job.top()
        job.net.first.requires_grad_(False)
        job.backward()
        job.rest()
        job.net.first.requires_grad_(True)
        job.net.last.requires_grad_(job.step % 2 == 0)
    job.top()
    job.net.first.requires_grad_(False)
    assert job.copy.take()[0] == 5
    assert job.frozen_in(5) == ["last.weight", "last.bias"]


def test_what_the_next_step_appends_to_run_state_is_not_in_the_copy(places: SnapshotPaths) -> None:
    job = Job(places)
    losses: list[Any] = []
    for _ in range(5):
        job.train(1)
        losses.append([job.step])
    job.copy.step_done(Progress(job.step, {}, "b5", {"losses": losses}, [], "single"), dict)
    losses[0].append("half a step")
    losses.append("half a step")
    assert job.copy.take() is not None
    recalled = job.recalled(5)
    with SnapshotReader(recalled, 0, 1) as source:
        assert read_progress(recalled.manifest, source).run_state == {"losses": [[1], [2], [3], [4], [5]]}


def test_a_generator_among_the_extras_is_taken_from_the_steps_top(places: SnapshotPaths) -> None:
    generator = torch.Generator().manual_seed(9)
    job = Job(places, dice=generator)
    job.train(4)
    job.top()
    drawn = torch.rand(3, generator=generator)
    assert job.copy.take() is not None
    restarted = torch.Generator()
    loading = TrainState(extras={"dice": restarted})
    with SnapshotReader(job.recalled(4), 0, 1) as source:
        loading.load(source)
    assert torch.equal(torch.rand(3, generator=restarted), drawn)


def test_an_optimizer_that_makes_new_tensors_is_laid_out_again(places: SnapshotPaths) -> None:
    job = Job(places)
    job.train(6)
    job.optimizer.state.clear()
    job.train(2)
    before = job.top()
    assert job.copy.take() is not None
    job.same_as(before, 8)


def test_a_weight_whose_memory_was_swapped_is_noticed(places: SnapshotPaths) -> None:
    job = Job(places)
    job.train(4)
    job.top()
    job.net.last.weight.data = job.net.last.weight.data.clone()
    with pytest.raises(CheckpointError, match=r"model/last\.weight was replaced by another tensor"):
        job.copy.take()


def test_a_buffer_that_the_forward_replaces_is_never_taken_for_the_old_one(places: SnapshotPaths) -> None:
    job = Job(places)
    job.train(4)
    before = job.top()
    assert job.net.norm.running_mean is not None
    job.net.norm.running_mean = job.net.norm.running_mean + 1
    job.backward()
    assert job.copy.take() is not None
    job.same_as(before, 4)


def test_a_buffer_with_other_memory_under_it_is_never_taken_for_the_old_one(places: SnapshotPaths) -> None:
    job = Job(places)
    job.train(4)
    job.top()
    mean = job.net.norm.running_mean
    assert mean is not None
    mean.data = mean.data + 1
    job.backward()
    job.rest()
    before = job.top()
    assert job.copy.take() is not None
    job.same_as(before, 5)


def test_a_layer_frozen_in_the_last_step_stays_frozen(places):
    job = Job(places)
    job.train(4)
    job.net.first.requires_grad_(False)
    job.top()
    job.copy.take()
    assert job.frozen_in(4) == ["first.weight", "first.bias"]


def test_a_weight_that_changes_during_the_copy_leaves_the_slot_unsealed(places):
    job = Job(places)
    job.train(4)
    job.top()
    with pytest.raises(CheckpointError, match="was changed"):
        job.copy.take(lambda _: job.net.last.weight.data.add_(1))
    assert index.build_index({0: places}, "toy").newest_keys() == []


def test_an_optimizer_that_counts_in_python_numbers_is_not_tracked(places):
    job = Job(places)
    job.train(1)
    job.optimizer.state[job.net.last.weight]["count"] = 1
    with pytest.raises(CheckpointError, match="values other than tensors"):
        job.top()


def test_a_snapshot_reveals_state_that_the_tracking_missed(places):
    job = Job(places)
    job.train(5)
    replicas = Replicas(Consensus(0, 1), print)
    progress = Progress(5, run_state={"seen": 5})
    job.top()
    job.copy.verify(capture(job.train_state, progress, replicas, bool))
    job.optimizer.state[job.net.last.weight]["count"] = 1
    with pytest.raises(CheckpointError, match="not tracked"):
        job.copy.verify(capture(job.train_state, progress, replicas, bool))
