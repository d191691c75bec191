"""Takes snapshots of large tensors on the device, and restores and copies them, intact and damaged. Prints JSON."""

import json
import os
from pathlib import Path
from types import SimpleNamespace

import torch
from tests.device.accelerator import DEVICE

from zrun.core.errors import DamagedError
from zrun.formats.checkpoint.digest import digest
from zrun.state.components.progress import Progress
from zrun.state.components.replicas import Replicas
from zrun.state.components.train_state import TrainState
from zrun.state.components.verified_state import capture
from zrun.state.memory.overlap import SnapshotOverlap
from zrun.state.snapshot import index, rank_files
from zrun.state.snapshot.open_files import SnapshotFiles
from zrun.state.snapshot.reader import SnapshotReader
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.slot import CopyOrigin
from zrun.state.tensors import device_digests
from zrun.watch.rank.consensus import Consensus

os.sched_getaffinity = lambda _: set(range(4))
device_digests.PIECE_BYTES = 6 << 20
PLACES = {0: ["a", "b"]}


def build(device, fill):
    """A tensor of several pieces and an odd size, one of one piece, a transposed one and a small one."""
    tensors = [fill(9_000_001).bfloat16(), fill(1100, 1000), fill(1000, 1100).t(), fill(10)]
    return torch.nn.ParameterList([tensor.to(device) for tensor in tensors])


def take(*, overlaps):
    for path in PLACES[0]:
        Path(path).write_bytes(b"")
    state = TrainState(model, torch.optim.SGD(model.parameters()))
    snapshots = Snapshots(PLACES, CopyOrigin("toy", 1, 0, 1, {}), 4, 0)
    captured = capture(state, Progress(1), Replicas(Consensus(0, 1), print), bool)
    snapshot = snapshots.take(captured, SnapshotOverlap(state, print, wanted=overlaps).prepare(DEVICE))
    snapshots.wait()
    assert snapshot.sealed, snapshot.error
    assert bool(snapshot.overlapped_s) == overlaps
    lent = snapshots.lend_to_checkpoint(1, bool).wait_for_digests()

    memory = index.build_index(PLACES, "toy")
    return memory.assemble(next(iter(memory.newest_keys())), (0,)), lent


def restores(snapshot, device):
    target = build(device, torch.zeros)
    with SnapshotReader(snapshot, 0, 1) as source:
        TrainState(target).load(source)
    return all(torch.equal(one.cpu(), other.cpu()) for one, other in zip(target, model, strict=True))


def copies_with_usual_digests(snapshot):
    data = bytearray()
    stored = [(shard.name, shard) for shard in snapshot.by_rank[0].shards]
    with SnapshotFiles(snapshot.files) as sources:
        copied = rank_files._copy(stored, sources, SimpleNamespace(write=data.extend))
    contents = [weight.detach().cpu().contiguous().view(torch.uint8).numpy().tobytes() for weight in model]
    digests = [digest(memoryview(content)) for content in contents]
    return data == b"".join(contents) and [shard.digest for _, shard in copied] == digests


def outcomes(snapshot):
    found = []
    for use in (
        lambda: restores(snapshot, DEVICE),
        lambda: restores(snapshot, "cpu"),
        lambda: copies_with_usual_digests(snapshot),
    ):
        try:
            found.append("exact" if use() else "WRONG")
        except DamagedError:
            found.append("damaged")
    return found


def flip_bit(snapshot, shard, offset):
    with Path(snapshot.files[shard.file]).open("r+b", buffering=0) as file:
        (byte,) = os.pread(file.fileno(), 1, offset)
        os.pwrite(file.fileno(), bytes([byte ^ 4]), offset)


model = build(DEVICE, torch.randn)
results = {"digests": [], "lent": [], "intact": [], "damaged": []}
for overlaps in (False, True):
    snapshot, lent = take(overlaps=overlaps)
    shards = snapshot.by_rank[0].shards
    results["digests"].append([shard.digest for shard in shards])
    results["lent"].append(list(lent.values()))
    results["intact"] += outcomes(snapshot)
for shard in shards:
    for offset in (shard.start, shard.end - 1):
        flip_bit(snapshot, shard, offset)
        results["damaged"] += outcomes(snapshot)
        flip_bit(snapshot, shard, offset)
print(json.dumps(results))
