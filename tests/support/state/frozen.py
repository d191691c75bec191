"""Models with frozen weights, and attempts that train them."""

import pytest
import torch
from safetensors.torch import load_file, save_file
from tests.state.threads import Wires
from torch import nn

from zrun.state import checkpointer
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.disk import frozen
from zrun.state.disk.frozen import SavePlan
from zrun.watch.rank import consensus
from zrun.worker import EngineAdapter, Partition, Segment, register_adapter

LAYER = 4 * 128 * 128
SMALL = LAYER // 8


class Tuned(nn.Module):
    """Three frozen layers and a trained one. `base` is a folder that it loads them from, as from_pretrained does."""

    def __init__(self, seed=0, base=None):
        super().__init__()
        draws = torch.Generator().manual_seed(seed)
        self.layers = nn.ParameterList(nn.Parameter(torch.randn(128, 128, generator=draws), False) for _ in range(3))
        self.adapter = nn.Parameter(torch.zeros(4))
        if base is not None:
            self.name_or_path = str(base)
            for layer, saved in zip(self.layers, load_file(base / "model.safetensors").values(), strict=True):
                layer.copy_(saved)


def write_base(folder, seed=100):
    """In another dtype than the model's, and under other names."""
    folder.mkdir(exist_ok=True)
    layers = {f"w{index}": layer.data.bfloat16() for index, layer in enumerate(Tuned(seed).layers)}
    save_file(layers, folder / "model.safetensors")
    return folder


class Attempt:
    """One rank of one attempt, from its set-up to its first step."""

    def __init__(self, folder, model, number=1, rank=0, world=1, *, may_store=True, from_scratch=True, allowed=()):
        self.model = model
        self.state = TrainState(model)
        self.warnings = []
        place = {"rank": rank, "world_size": world, "warn": self.warnings.append, "allow_changed": allowed}
        self.checkpoints = Checkpointer(folder / "saved", job="j", name="j", attempt=number, seed=0, **place)
        self.checkpoints.track_frozen(self.state, 0, may_store=may_store)
        self.frozen = self.checkpoints.frozen_tensors
        self.resumed = self.checkpoints.restore(self.state, "auto", {}).progress
        self.checkpoints.claim(self.resumed.step if self.resumed else 0)
        self.frozen.begin(restored=self.resumed is not None, from_scratch=from_scratch)

    def train(self, steps=3):
        for _ in range(steps):
            self.frozen.wait()
            self.model.adapter.data += 1
            self.frozen.step_done()
        self.frozen.wait()
        return self

    def save(self, step=1, stop_by=None):
        self.checkpoints.request(self.state, Progress(step), {}, plan=SavePlan(omit_frozen=True, stop_by=stop_by))
        return self.checkpoints.wait_for_result()

    def weights(self):
        return [parameter.tolist() for parameter in self.model.parameters()]


@pytest.fixture(autouse=True)
def at_exit(monkeypatch):
    """What the attempts would run when their processes end."""
    registered = []
    monkeypatch.setattr(frozen.atexit, "register", registered.append)
    return registered


def stored_bytes(folder):
    return sum(file.stat().st_size for file in folder.glob("saved/.zrun/frozen/*"))


class Sharded(nn.Module):
    """Keeps only a rank's range of each frozen layer, as FSDP1 and ZeRO-3 do. The ranges end inside rows."""

    def __init__(self, net, rank, world):
        super().__init__()
        self.net = net
        self.parts = []
        start, stop = (128 * 128 * one // world for one in (rank, rank + 1))
        for layer in net.layers:
            part = layer.data.flatten()[start:stop].clone()
            self.parts.append(Partition(part, [Segment(layer, (128, 128), start, stop - start)]))
            layer.data = torch.empty(0)

    @property
    def adapter(self):
        return self.net.adapter


@pytest.fixture
def on_ranks(monkeypatch):
    """`on_ranks(world, act)` calls `act(rank)` in a thread for each rank."""

    def run(world, act):
        wires = {False: Wires(), True: Wires()}

        def connect(rank, world_size, *, background=False):
            return wires[background].consensus(rank, world_size)

        monkeypatch.setattr(checkpointer, "Consensus", connect)
        return Wires().run(world, lambda one: act(one.rank))

    monkeypatch.setattr(consensus, "meeting", consensus.nullcontext)
    return run


class ShardedAdapter(EngineAdapter):
    wrapped = "net"

    def weights(self):
        return self.engine.parts


register_adapter(Sharded, ShardedAdapter)
