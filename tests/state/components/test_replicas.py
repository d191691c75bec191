"""Replication is verified before state is stored once. Ranks are threads."""

from dataclasses import replace

import pytest
import torch
from tests.support.state.replicas import Ranks

from zrun.core.errors import CheckpointError
from zrun.restart.models import checksums as checksum_module
from zrun.restart.models.checksums import checksums, find_packs, pack_checksums
from zrun.watch.objects.shards import Replication, Shard


@pytest.mark.parametrize("size", [1, 5000, 40_003])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_a_checksum_changes_with_any_bit_the_sign_and_the_order(size, dtype):
    tensor = torch.randn(size, generator=torch.Generator().manual_seed(0)).to(dtype)
    variants = [tensor, -tensor] + ([tensor.roll(4), tensor.flip(0)] if size > 1 else [])
    for at in {*range(0, tensor.nbytes, 3001), tensor.nbytes - 1}:
        flipped = tensor.clone()
        flipped.view(torch.uint8)[at] ^= 1 << at % 7
        variants.append(flipped)
    assert len(set(checksums(variants))) == len(variants)


def test_a_checksum_does_not_depend_on_strides_or_alignment():
    views = [torch.randn(300, 200).t(), torch.randn(9001)[1:], torch.randn(3, 3)[:1, 1], torch.empty(0, 2)]
    assert checksums(views) == checksums([torch.tensor(view.tolist()) for view in views])


def test_a_change_of_one_bit_shows_in_the_checksum_of_its_pack_alone():
    generator = torch.Generator().manual_seed(0)
    kinds = [(size, dtype) for size in (1, 7, 5000, 40_003) for dtype in (torch.float16, torch.float32, torch.int8)]
    tensors = [torch.randint(100, (size,), generator=generator).to(dtype) for size, dtype in kinds]
    packs, before = find_packs(tensors), pack_checksums(tensors)
    assert sorted(index for pack in packs for index in pack) == [*range(len(tensors))]
    assert sorted(map(len, packs))[-2:] == [3, 3]
    for index, tensor in enumerate(tensors):
        tensor.view(torch.uint8)[-1] ^= 1
        with torch.autocast("cpu"):
            after = pack_checksums(tensors)
        assert index in (changed := [at for at in range(len(tensors)) if after[at] != before[at]])
        assert changed in packs
        before = after


def written(comparisons):
    return sorted(name for comparison in comparisons for name in comparison.shards_to_write.values())


def test_weights_that_diverge_are_kept_per_rank_and_the_minority_is_named():
    ranks = Ranks(3)
    for value in (1, 2):
        assert written(ranks.compare([value] * 3)) == ["weight"]
    assert ranks.diverged == []
    assert written(ranks.compare([9, 3, 3])) == ["weight", "weight#rank-1", "weight#rank-2"]
    assert [str(found) for found in ranks.diverged] == ["weight on rank 0 differs from ranks 1, 2"]


def test_shards_are_compared_with_their_own_replicas_only():
    ranks = Ranks(4)
    found = ranks.compare([1, 2, 1, 2], offsets=(0, 2, 0, 2))
    assert [comparison.equal_ranks for comparison in found] == [[(0, 2)], [(1, 3)]] * 2
    assert ranks.compare([3, 4, 3, 4], offsets=(0, 2, 0, 2))[0] is found[0]
    ranks.compare([5, 6, 5, 7], offsets=(0, 2, 0, 2))
    assert [str(found) for found in ranks.diverged] == ["weight on rank 3 differs from rank 1"]


def test_ranks_that_list_their_shards_in_different_orders_confirm_the_comparison_until_one_differs():
    ranks = Ranks(2)

    def compare(changed):
        def act(rank, replicas):
            values = {name: value + (rank == 1 and name == changed) for value, name in enumerate("abc")}
            shards = [Shard(name, (2,), (0,), torch.full((2,), values[name]), Replication.EQUAL) for name in values]
            return replicas.compare(shards[:: 1 - 2 * rank], values)

        return ranks.each(act)

    assert compare(None)[0] is compare(None)[0]
    assert written(compare("b")) == ["a", "b", "b#rank-1", "c"]
    assert [found.tensor for found in ranks.diverged] == ["b"]


def test_optimizer_state_may_differ_without_a_report_and_is_shared_again_once_equal():
    ranks = Ranks(2)
    assert written(ranks.compare([1, 2], "momentum")) == ["momentum", "momentum#rank-1"]
    assert written(ranks.compare([3, 3], "momentum")) == ["momentum"]
    assert ranks.diverged == []


@pytest.mark.parametrize(("history", "reports"), [([[0, 0], [0, 0], [1, 2]], 0), ([[0, 0], [1, 1], [2, 3]], 1)])
def test_weights_outside_ddp_count_as_replicated_once_they_have_changed_in_lockstep(history, reports):
    ranks = Ranks(2)
    for values in history:
        ranks.compare(values, copies=Replication.OWN)
    assert len(ranks.diverged) == reports


def test_a_tensor_that_one_rank_cannot_read_fails_the_comparison_on_all():
    def act(rank, replicas):
        shard = Shard.from_whole_tensor("weight", torch.eye(2))
        with pytest.raises(CheckpointError, match=r"rank 1: .*make it dense"):
            replicas.compare([replace(shard, local=shard.local.to_sparse()) if rank else shard], ())

    Ranks(2).each(act)


def test_summing_in_blocks_gives_the_checksum_that_checkpoints_have_stored(monkeypatch):
    tensor = torch.randn(1001, 4099)
    in_blocks = checksums([tensor])
    monkeypatch.setattr(checksum_module, "_sum_in_blocks", lambda matrix: (matrix.sum(0), matrix.sum(1)))
    assert checksums([tensor]) == in_blocks
