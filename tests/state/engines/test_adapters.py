"""The adapter interface, as a third party would use it."""

import math
import random

import pytest
import torch
from torch import nn

from zrun.core.errors import CheckpointError, UsageError
from zrun.formats.checkpoint import manifest
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.saves.stages import number_stages
from zrun.watch.objects.engines.segments import shards_of
from zrun.worker import EngineAdapter, Partition, Segment, register_adapter


class Engine(nn.Module):
    """Trains a bfloat16 layer through one flat float32 copy of its weight."""

    def __init__(self):
        super().__init__()
        self.net = nn.Linear(3, 2, bias=False, dtype=torch.bfloat16)
        self.master = self.net.weight.detach().flatten().float()
        self.adam = torch.optim.Adam([self.master])
        self.steps = 0

    def step(self):
        self.steps += 1
        self.master.grad = self.net.weight.detach().flatten().float() * self.steps
        self.adam.step()
        self.net.weight.data.copy_(self.master.view(2, 3))


class Adapter(EngineAdapter):
    wrapped = "net"

    def unsupported(self):
        return getattr(self.engine, "feature", None)

    def optimizer(self):
        return self.engine.adam

    def master_weights(self):
        return [[Partition(self.engine.master, [Segment(self.engine.net.weight, (2, 3), 0, 6)])]]

    def state_dict(self):
        return {"steps": self.engine.steps}

    def load_state_dict(self, state):
        self.engine.steps = state["steps"]


register_adapter(Engine, Adapter)


def transfer(folder, source, target, allowed=()):
    checkpoints = Checkpointer(
        folder, job="j", name="j", attempt=1, rank=0, world_size=1, seed=0, warn=print, allow_changed=allowed
    )
    checkpoints.claim(0)
    saved = checkpoints.save(TrainState(source), Progress(1), {})
    checkpoints.restore(TrainState(target), "auto", {})
    return manifest.read(saved.path)


def test_a_registered_engine_resumes_exactly(tmp_path):
    first, second = Engine(), Engine()
    first.step()
    tensors = transfer(tmp_path, first, second).tensors
    assert tensors["optimizer/model/weight/exp_avg"].shape == tensors["master/model/weight"].shape == [2, 3]
    first.step()
    second.step()
    assert torch.equal(first.master, second.master)


def test_master_weights_follow_a_checkpoint_that_has_only_weights(tmp_path):
    net, engine = Engine().net, Engine()
    transfer(tmp_path, net, engine, ["optimizer"])
    assert engine.master.tolist() == net.weight.flatten().tolist()


def test_unsupported_features_and_engines_are_rejected():
    engine = Engine()
    engine.feature = "swapping"
    other = type("Wrapper", (nn.Linear,), {"__module__": "fairscale.nn.data_parallel.sharded_ddp"})(1, 1)
    newer = Engine()
    del newer.master
    for model, reason in ((engine, "swapping"), (newer, "this version of Engine"), (nn.Sequential(other), "fairscale")):
        with pytest.raises(CheckpointError, match=reason) as caught:
            TrainState(model)
        assert caught.value.code == "unsupported-engine"
    with pytest.raises(UsageError, match="not a subclass"):
        register_adapter(engine, Adapter)
    with pytest.raises(CheckpointError, match="exceeds"):
        shards_of("weight", engine.master, Segment(engine.net.weight, (2, 3), 1, 6))


def test_the_shards_of_a_segment_are_the_same_elements_of_the_whole_tensor():
    draw = random.Random(0)
    for _ in range(300):
        shape = [draw.randint(1, 4) for _ in range(draw.randint(0, 4))]
        flat = torch.arange(math.prod(shape))
        whole = flat.view(shape).permute(draw.sample(range(len(shape)), len(shape)))
        start, stop = sorted(draw.sample(range(len(flat) + 1), 2))
        padded = nn.functional.pad(flat[start:stop], (2, 1))
        shards = shards_of("x", padded, Segment(whole, whole.shape, start, stop - start, 2, whole.stride()))
        assert sorted(one for shard in shards for one in shard.local.flatten().tolist()) == list(range(start, stop))
        for shard in shards:
            box = tuple(slice(at, at + size) for at, size in zip(shard.offsets, shard.local.shape, strict=True))
            assert torch.equal(whole[box], shard.local)


@pytest.mark.parametrize(
    ("replicas", "models", "peers", "stages"),
    [
        pytest.param([0, 1, 2, 3], "aaaa", [0, 1, 2, 3], [0, 0, 0, 0], id="data parallel"),
        pytest.param([0, 0, 1, 1], "aaaa", [0, 0, 2, 2], [0, 0, 0, 0], id="tensor parallel"),
        pytest.param([0, 0, 1, 1], "aaaa", [0, 1, 2, 3], [0, 1, 0, 1], id="stages that look alike"),
        pytest.param([0, 0, 0, 0], "aaaa", [0, 0, 2, 2], [0, 0, 1, 1], id="tensor-parallel stages"),
        pytest.param([0, 1, 2, 3], "aabb", [0, 1, 2, 3], [0, 0, 1, 1], id="different models without a mesh"),
    ],
)
def test_ranks_are_grouped_into_stages(replicas, models, peers, stages):
    assert number_stages([(*rank, [peer]) for *rank, peer in zip(replicas, models, peers, strict=True)]) == stages
