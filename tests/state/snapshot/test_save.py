"""What two ranks can restore from memory after a fault at each point of the protocol. Ranks are threads."""

import os

import pytest
import torch
from tests.support.state.snapshot_node import Node

from zrun.core import env
from zrun.core.errors import CheckpointError
from zrun.core.ipc.peer_snapshots import Peers
from zrun.state.components.verified_state import capture
from zrun.state.snapshot import slot
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.slot import CopyOrigin
from zrun.state.tensors.safetensors_file import digest_of
from zrun.state.tensors.staging import copy_pairs


@pytest.mark.parametrize("size", [4, 300_000])
def test_replicas_split_a_snapshot_and_each_gets_its_own_state_back(tmp_path, size):
    node = Node(tmp_path, size)
    node.step(1)
    assert node.snapshot() == [4 * size, 4 * size]
    node.step(2, drift=10)
    assert node.restored(1) == (1, [1, 1], {})
    assert sum(node.snapshot()) == 3 * 4 * size
    assert [node.restored(0), node.restored(1)] == [(2, [2, 2], {"best": 2}), (2, [12, 2], {})]


@pytest.mark.parametrize("drift", [0, 10])
def test_each_rank_can_lend_every_shard_that_it_writes_to_a_checkpoint(tmp_path, drift):
    node = Node(tmp_path, 300_000)
    node.step(1, drift=drift)
    states = node.ranks.each(
        lambda rank, replicas: capture(node.train_state[rank], node.progress[rank], replicas, bool)
    )
    for state, snapshots in zip(states, node.snapshots, strict=True):
        snapshots.take(state)
        copy = snapshots.lend_to_checkpoint(1, lambda: True)
        assert copy.tensors.keys() == state.replica_comparison.shards_to_write.keys()
        assert all(torch.equal(tensor, state.shards[at].local) for at, tensor in copy.tensors.items())
        assert copy.wait_for_digests() == {at: digest_of(tensor) for at, tensor in copy.tensors.items()}


def test_frozen_weights_are_copied_again_only_if_they_change(tmp_path, monkeypatch):
    node = Node(tmp_path, 300_000)
    for model in node.models:
        model.requires_grad_(False)
    for _ in range(2):  # once into each slot
        node.step(1)
        node.snapshot()
    copied = []
    monkeypatch.setattr(slot, "copy_pairs", lambda pairs, threads: (copied.extend(pairs), copy_pairs(pairs, threads)))
    node.snapshot()
    assert not copied
    assert node.restored()[:2] == (1, [1, 1])
    node.step(2)  # through `.data`, which leaves the version counter alone
    node.snapshot()
    assert len(copied) == 2
    assert node.restored()[:2] == (2, [2, 2])
    for model in node.models:
        model[0].mul_(1)  # only the version counter changes, as it would if the checksums collided
    node.snapshot()
    node.snapshot()
    assert len(copied) == 2 + 2 + 1  # the other slot still held step 1


def test_snapshots_that_one_rank_misses_never_overwrite_the_complete_one_even_in_later_attempts(tmp_path):
    node = Node(tmp_path)
    node.step(1)
    node.snapshot()
    for step in (2, 3):
        node.step(step)
        node.snapshot(ranks=[0])
    for attempt in (2, 3):
        node = Node(tmp_path, attempt=attempt, resumed=1)
        node.step(1)
        node.snapshot(ranks=[0])
    assert node.restored() == (1, [1, 1], {"best": 1})


def test_memory_that_admits_the_first_slot_admits_all(tmp_path, monkeypatch):
    node = Node(tmp_path, size=25_000)  # a slot takes 100 kB, and all four may take two thirds of the free memory

    def free_memory():
        return 650_000 - sum(512 * path.stat().st_blocks for path in tmp_path.glob("?-[ab]"))

    monkeypatch.setattr("zrun.state.tensors.allowance.free_memory", free_memory)
    monkeypatch.setattr(slot, "resize_for_mapping", lambda handle, size: os.posix_fallocate(handle, 0, size))
    for step in (1, 2):
        node.step(step)
        node.snapshot()
    assert node.restored()[0] == 2


def test_a_lack_of_memory_does_not_cost_the_previous_snapshot(tmp_path, monkeypatch):
    node = Node(tmp_path)
    node.step(1)
    node.snapshot()
    monkeypatch.setattr("zrun.state.tensors.allowance.free_memory", lambda: 0)
    node.step(2)
    with pytest.raises(CheckpointError, match="too little"):
        node.snapshot()
    assert node.restored()[0] == 1


@pytest.mark.parametrize(("siblings", "may_omit"), [([], True), ([1], False)])
def test_a_mirror_may_omit_only_what_has_a_replica_on_another_host(tmp_path, monkeypatch, siblings, may_omit):
    node = Node(tmp_path)
    monkeypatch.setenv("GROUP_WORLD_SIZE", "2")
    monkeypatch.setenv(env.PEERS, Peers("key", [("a", 1), ("a", 2)], siblings).to_json())
    node.snapshots[0] = Snapshots({0: node.places[0]}, CopyOrigin("toy", 1, 0, 2, {}), 1, 0)
    node.step(1)
    node.snapshot(ranks=(0,))
    assert ("elsewhere" in slot.read(node.places[0][0])) is may_omit
