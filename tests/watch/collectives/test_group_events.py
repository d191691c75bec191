"""Every process group is reported to the agent, whenever it is created."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch.distributed as dist
from torch._C._distributed_c10d import FileStore

from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.settings import RankSettings
from zrun.watch.collectives.group_events import GroupReporter
from zrun.watch.rank.context import RankContext


@pytest.fixture
def world(tmp_path: Path) -> Iterator[None]:
    dist.init_process_group("gloo", store=FileStore(str(tmp_path / "store"), 1), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


class Noting(RankContext):
    """A rank whose script makes another group while the first one is told."""

    def note(self, kind: RankEventKind, **fields: Any) -> None:
        if not told:
            dist.new_group([0])
        told.append((kind, fields["name"]))


told: list[tuple[RankEventKind, str]] = []


@pytest.mark.usefixtures("world")
@pytest.mark.parametrize(("world_size", "whole"), [(1, True), (2, False)])
def test_a_group_is_whole_only_if_it_has_all_ranks_of_the_job(world_size: int, whole: bool) -> None:
    found = []

    class Recording(RankContext):
        def note(self, _kind: RankEventKind, **fields: Any) -> None:
            found.append(fields["whole"])

    GroupReporter(Recording(0, world_size, 1, RankSettings())).poll(False)
    assert found == [whole]


@pytest.mark.usefixtures("world")
def test_a_group_created_during_reporting_is_reported_next() -> None:
    notes = GroupReporter(Noting(0, 1, 1, RankSettings()))
    notes.poll(False)
    assert len(told) == 1
    notes.poll(False)
    notes.poll(False)
    assert len({name for _, name in told}) == len(told) == 2
