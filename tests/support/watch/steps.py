"""A rank that counts its steps."""

from pathlib import Path
from typing import Any

import pytest

from zrun.core.ipc.heartbeat import Phase, create_heartbeat, heartbeat_path
from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.settings import RankSettings
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.framework import framework_steps_of
from zrun.watch.steps.training import training_of


class Rank:
    """A rank whose hooks are in place, and its heartbeat as the agent reads it."""

    def __init__(self, folder: Path) -> None:
        create_heartbeat(heartbeat_path(folder, 0), 0, 1, 0.0)
        self.rank = RankContext(0, 1, 1, RankSettings(), heartbeat=HeartbeatWriter(heartbeat_path(folder, 0)))
        self.rank.enter_phase(Phase.SETUP)
        self._reader = HeartbeatReader(heartbeat_path(folder, 0))
        self.training = training_of(self.rank)
        self.framework = framework_steps_of(self.rank)

    def read(self) -> Any:
        return self._reader.read()

    @property
    def done(self) -> int:
        return int(self.read().completed_step)


@pytest.fixture
def rank(tmp_path: Path, install: Any) -> Rank:
    rank = Rank(tmp_path)
    install(rank.rank, "steps")
    return rank
