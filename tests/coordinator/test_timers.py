"""Sweeps stay within their time budget and check large jobs in round-robin order."""

from pathlib import Path
from typing import Any

import pytest
from tests.support.coordinator.world import World

from zrun.coordinator import timers
from zrun.coordinator.commands import submit_job
from zrun.decisions.events import Submitted
from zrun.spec.job import spec_to_dict

LOOK_S = 0.04


def test_jobs_that_one_sweep_skips_come_first_in_the_next(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "toy-0001").mkdir()
    world = World(tmp_path / "toy-0001")
    for n in range(2, 8):
        submit_job(world.cluster, Submitted(f"toy-000{n}", spec_to_dict(world.spec), str(tmp_path)))
    looked: list[str] = []

    def look(_cluster: Any, job: Any, *, hurried: bool) -> None:
        if not hurried:
            looked.append(job.id)
            world.now += LOOK_S
            job.watchdog_state.fully_checked_at = world.now

    monkeypatch.setattr(timers, "check_job", look)
    sizes = []
    for _ in range(3):
        before = len(looked)
        world.sweep.run()
        sizes.append(len(looked) - before)
    world.file_writer.close()
    assert sizes == [3, 3, 3]
    assert len(set(looked[:7])) == 7
