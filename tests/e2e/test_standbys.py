"""A restart from standbys: the ranks come back from processes that were waiting, and find the same world."""

import json
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tests.e2e.conftest import SCRIPTS, Job
from tests.support.e2e.standbys import OF_THE_ATTEMPT, agent_log, wait_for_standbys

pytestmark = pytest.mark.cold
MakeJob = Callable[..., Job]
SCRIPT = f"{SCRIPTS / 'shown_steps.py'} 5 one 'two  words'"


def shown(job: Job, into: Path, script: str = SCRIPT, **more: Any) -> Job:
    into.mkdir()
    job.env |= {"E2E_INTO": str(into)}
    job.env.pop("OMP_NUM_THREADS", None)
    return job


def facts(into: Path, attempt: int, rank: int) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((into / f"attempt-{attempt}-rank-{rank}.json").read_text())
    return found


@pytest.mark.long
def test_a_killed_rank_comes_back_from_a_standby_with_torchruns_environment(make_job: MakeJob, tmp_path: Path) -> None:
    into = tmp_path / "into"
    job = shown(make_job(SCRIPT, standby=True), into)
    job.start()
    wait_for_standbys(job, [0, 1])
    os.kill(job.ranks()[1]["pid"], signal.SIGKILL)
    assert job.finish() == 0, job.story()
    assert '"launcher": "standbys' in agent_log(job)
    assert len(job.verdict["attempts"]) == 2, job.story()
    for rank in (0, 1):
        cold, warm = facts(into, 1, rank), facts(into, 2, rank)
        assert cold["env"].keys() == warm["env"].keys()
        differ = {name for name in cold["env"] if cold["env"][name] != warm["env"][name]}
        assert differ <= OF_THE_ATTEMPT
        assert {k: v for k, v in cold.items() if k != "env"} == {k: v for k, v in warm.items() if k != "env"}
        assert any(line["msg"] == f"the end of rank {rank}" for line in job.log_lines(2, rank))


@pytest.mark.long
def test_ranks_from_standbys_are_reported_like_any_other_when_they_fail(make_job: MakeJob) -> None:
    job = make_job(f"{SCRIPTS / 'plain_ddp.py'} 100000 0.02", standby=True)
    job.start()
    for attempt in (1, 2, 3):
        wait_for_standbys(job, [0, 1], times=attempt)
        job.wait_for_step(1, attempt)
        if attempt < 3:
            os.kill(job.ranks()[attempt - 1]["pid"], signal.SIGKILL)
    assert agent_log(job).count('"launcher": "standbys') == 2
    job.zrun("stop", "--now")
    job.finish()
    first, second = job.verdict["incidents"]
    assert [(one["rank"], one["signal"]) for one in (first, second)] == [(0, "SIGKILL"), (1, "SIGKILL")]


@pytest.mark.long
@pytest.mark.parametrize(
    "extra", ["launcher: torchrun\n", "standby: {enabled: false}\n", "standby: {max_memory: 1MiB, paced: false}\n"]
)
def test_without_standbys_a_restart_goes_through_torchrun(make_job: MakeJob, extra: str) -> None:
    job = make_job(f"{SCRIPTS / 'plain_ddp.py'} 100000 0.05", extra=extra, standby=True)
    job.start()
    job.wait_for_step(20)
    if "max_memory" in extra:
        job.until(
            "the standbys to be measured",
            lambda: "more than standby.max_memory" in job.output(),
            every_s=0.5,
        )
    (job.folder / "steps").write_text("3")
    os.kill(job.ranks()[1]["pid"], signal.SIGKILL)
    assert job.finish() == 0, job.story()
    assert agent_log(job).count('"launcher": "torchrun"') == 2
    assert '"launcher": "standbys' not in agent_log(job)
    assert ("more than standby.max_memory" in job.output()) == ("max_memory" in extra)
