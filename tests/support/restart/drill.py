"""One rank of a drill, in this process."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from zrun.core.batches.batch_id import BatchId
from zrun.core.hooks import optimizer_steps
from zrun.core.hooks.table import BEFORE_STEP
from zrun.core.ipc.heartbeat import create_heartbeat, heartbeat_path
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.injected_faults import Drill, InjectedFault
from zrun.core.ipc.settings import RankSettings
from zrun.restart.drill import fault_injection as drilling
from zrun.restart.drill import kill_points
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of


class Rank:
    """One rank of a drill, and the optimizer of its script."""

    def __init__(self, folder: Path, *faults: tuple[str, int], attempt: int = 1) -> None:
        self.drill = Drill(str(folder), tuple(InjectedFault(n, kind, 0, step) for n, (kind, step) in enumerate(faults)))
        for place in (self.drill.traces_dir, self.drill.fired_dir):
            place.mkdir(exist_ok=True)
        heartbeat = heartbeat_path(folder, attempt)
        create_heartbeat(heartbeat, 0, attempt, 0.0)
        self.rank = RankContext(0, 1, attempt, RankSettings(), heartbeat=HeartbeatWriter(heartbeat))
        training_of(self.rank).use_session()
        drilling.arm(self.rank, self.drill.to_json())
        self.layer = nn.Linear(4, 1)
        self.optimizer: Any = torch.optim.SGD(self.layer.parameters(), lr=0.1)

    def step(self, number: int) -> None:
        self.rank.begin_step(number, BatchId(0, number, 7), 0.0)
        self.layer(torch.rand(2, 4)).sum().backward()
        self.optimizer.step()
        training_of(self.rank).count_step(number)

    def lines(self, attempt: int = 1) -> list[dict[str, Any]]:
        return [
            json.loads(line)
            for line in self.drill.trace_file(attempt, 0).read_text().splitlines()
            if '"tensors"' not in line and '"before"' not in line
        ]


@pytest.fixture(autouse=True)
def _hooks_are_taken_away() -> Iterator[None]:
    before, listening = list(optimizer_steps._listeners.get(BEFORE_STEP, ())), list(kill_points._listeners)
    yield
    optimizer_steps._listeners.get(BEFORE_STEP, [])[:] = before
    kill_points._listeners[:] = listening
