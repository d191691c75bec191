"""One node that takes snapshots."""

from pathlib import Path

import torch
from tests.support.state.replicas import Ranks
from torch import nn

from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.components.verified_state import capture
from zrun.state.disk.after_load import read_progress
from zrun.state.snapshot import index
from zrun.state.snapshot.reader import SnapshotReader
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.slot import CopyOrigin


def weights(size):
    return nn.ParameterList([torch.zeros(size), torch.zeros(size)])


class Node:
    """Every weight equals the number of the last step, unless a test changes it."""

    def __init__(self, folder, size=4, attempt=1, resumed=0):
        self.size, self.ranks = size, Ranks(2)
        self.models = [weights(size), weights(size)]
        self.train_state = [TrainState(model) for model in self.models]
        self.places = {rank: [str(folder / f"{rank}-{kind}") for kind in "ab"] for rank in (0, 1)}
        self.snapshots = []
        self.progress = {}
        for rank, paths in self.places.items():
            for path in paths:
                Path(path).touch()
            self.snapshots.append(Snapshots(self.places, CopyOrigin("toy", attempt, rank, 2, {}), 1, resumed))

    def step(self, step, drift=0):
        for rank in (0, 1):
            for weight in self.models[rank]:
                weight.data.fill_(step)
            self.models[rank][0].data[0] += drift * rank
            self.progress[rank] = Progress(step, run_state={"best": step} if rank == 0 else {})

    def snapshot(self, ranks=(0, 1)):
        states = self.ranks.each(
            lambda rank, replicas: capture(self.train_state[rank], self.progress[rank], replicas, bool)
        )
        sizes = [self.snapshots[rank].take(states[rank]).bytes for rank in ranks]
        for rank in ranks:
            self.snapshots[rank].wait()
            if len(ranks) == 2:
                self.snapshots[rank].confirm()
        return sizes

    def restored(self, rank=0):
        """(step, the first element of each weight, run.state) of the newest complete copy."""
        memory = index.build_index(self.places, "toy")
        recalled = next(one for key in memory.newest_keys() if not isinstance(one := memory.assemble(key, (0, 1)), str))
        model = weights(self.size)
        with SnapshotReader(recalled, rank, 2) as source:
            TrainState(model).load(source)
            progress = read_progress(recalled.manifest, source)
        return progress.step, [weight[0].item() for weight in model], progress.run_state
