"""Writes to the state at seeded random moments of an overlapped snapshot. Prints what each slot then holds, as JSON."""

import json
import random
from pathlib import Path

import torch
from tests.device.accelerator import DEVICE, busy
from tests.device.simulator import native
from torch.utils._python_dispatch import TorchDispatchMode

from zrun.core.errors import CheckpointError
from zrun.state.components.progress import Progress
from zrun.state.components.replicas import Replicas
from zrun.state.components.train_state import TrainState
from zrun.state.components.verified_state import capture
from zrun.state.memory.overlap import SnapshotOverlap
from zrun.state.snapshot import slot
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.slot import CopyOrigin
from zrun.state.tensors.side_copy import SideStream
from zrun.watch.rank.consensus import Consensus

LINK_S = 0.002
module, rng = torch.get_device_module(DEVICE.type), random.Random(0)
model = torch.nn.Sequential(torch.nn.Linear(80, 80), torch.nn.BatchNorm1d(80), torch.nn.Linear(80, 80)).to(DEVICE)
optimizer = torch.optim.AdamW(model.parameters())
state = TrainState(model, optimizer)
overlap, other_stream = SnapshotOverlap(state, print, wanted=True), module.Stream()
for name in "ab":
    Path(name).touch()
snapshots = Snapshots({0: ["a", "b"]}, CopyOrigin("toy", 1, 0, 1, {}), 1, 0)


def backward():
    model(torch.randn(4, 80).to(DEVICE)).square().mean().backward()


def step(*, closure=False):
    optimizer.step(closure=backward) if closure else (backward(), optimizer.step())
    optimizer.zero_grad()


def one_bit(weight):
    weight.data.view(-1).view(torch.int32)[rng.randrange(weight.numel())].bitwise_xor_(1)


def swapped_and_back(weight):
    kept = weight.detach().clone()
    weight.data.copy_(kept.flip(0))
    busy(rng.uniform(0, 20 * LINK_S))
    weight.data.copy_(kept)


def update_on_another_stream(weight):
    with module.stream(other_stream):
        optimizer.state[weight]["exp_avg"].add_(1)


WRITES = {
    "training": lambda _: step(),
    "closure": lambda _: step(closure=True),
    "in place": lambda weight: weight.detach().mul_(1.01),
    "one bit": one_bit,
    "undone": swapped_and_back,
    "another stream": update_on_another_stream,
}


def trial(number, write, delay_s, *, lend=False):
    """Return "exact" or "WRONG" for a sealed slot, by its bytes on file, or "discarded"."""
    captured = capture(state, Progress(number), Replicas(Consensus(0, 1), print), bool)
    truth = b"".join(shard.local.detach().cpu().numpy().tobytes() for shard in captured.shards)
    snapshot = snapshots.take(captured, overlap.prepare(DEVICE))
    if lend:
        snapshots.lend_to_checkpoint(number, bool)
    busy(delay_s)
    write(model[2].weight)
    snapshots.wait()
    found = [(path, header) for path in "ab" if (header := slot.read(path)) and header["step"] == number]
    if not found:
        assert snapshot.was_overlap_discarded, snapshot.error
        return "discarded"
    snapshots.confirm()
    ((path, header),) = found
    data = Path(path).read_bytes()
    return "exact" if b"".join(data[start:end] for start, end, _ in header["spans"]) == truth else "WRONG"


def freed_before_the_copy():
    """Sharding engines free a parameter's memory, and keep the tensor."""
    source = torch.ones(1000).to(DEVICE)
    copy = SideStream(DEVICE).start([(torch.empty(1000), source)], ["weight"], id)
    module.synchronize()
    source.untyped_storage().resize_(0)
    try:
        copy.run()
    except CheckpointError as error:
        return [str(error), copy.wait()]


class Counter(TorchDispatchMode):
    """Sees only the thread that enters it."""

    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.count += function is not torch.ops.aten.view.default
        return function(*args, **kwargs or {})


def calls(layers):
    """The operators that the training thread runs for a snapshot of so many layers."""
    deep = torch.nn.Sequential(*(torch.nn.Linear(80, 80) for _ in range(layers))).to(DEVICE)
    deep_state = TrainState(deep, torch.optim.SGD(deep.parameters()))
    captured = capture(deep_state, Progress(1), Replicas(Consensus(0, 1), print), bool)
    how = SnapshotOverlap(deep_state, print, wanted=True).prepare(DEVICE)
    for _ in range(2):  # the first allocates
        with Counter() as counter:
            snapshot = snapshots.take(captured, how)
        snapshots.wait()
        assert snapshot.sealed, snapshot.error
    return counter.count


step()
native.slow_link(LINK_S)
outcomes = {
    name: [trial(100 * kind + at + 1, write, rng.uniform(0, 30 * LINK_S) * (at > 0)) for at in range(8)]
    for kind, (name, write) in enumerate(WRITES.items())
}
native.slow_link(25 * LINK_S)  # so that the write is first on any machine
outcomes["first"] = [trial(999, WRITES["in place"], 0)]
outcomes["lent"] = [trial(1000, WRITES["in place"], 0, lend=True)]
native.slow_link(0)
print(json.dumps({"outcomes": outcomes, "freed": freed_before_the_copy(), "calls": [calls(10), calls(100)]}))
