"""Coordinator, agent, supervisor and viewer are killed under a running job."""

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

SCRIPTS = Path(__file__).resolve().parent / "scripts"
TOY = f"{SCRIPTS / 'toy.py'} --steps 600 --pause 0.05"


def test_training_outlives_the_coordinator_and_resumes_after_the_agent(make_job: Callable[..., Any]) -> None:
    job = make_job(TOY)
    job.start()
    before = job.wait_for_step(15)
    address = (job.run_dir / "coordinator.json").read_text()
    os.kill(job.pid_of("coordinator"), signal.SIGKILL)
    after = job.until(
        "the coordinator to be back", lambda: (s := job.status()).get("step", 0) > before["step"] + 5 and s
    )
    assert after["attempt"] == 1
    assert address.split("pid")[0] == (job.run_dir / "coordinator.json").read_text().split("pid")[0], "same port"

    reached = job.wait_for_step(after["step"] + 20)
    assert (reached["attempt"], reached["incidents"]) == (1, []), job.story()
    first = set(job.marked())
    assert first
    os.kill(job.pid_of("agent"), signal.SIGKILL)
    job.until("every worker of attempt 1 to be gone", lambda: not first & set(job.marked()), 2.5)
    job.hurry()
    assert job.finish() == 0, job.story()
    verdict = job.verdict
    assert len(verdict["attempts"]) == 2, job.story()
    assert [incident["class"] for incident in verdict["incidents"]] == ["node"]
    due = reached["step"] // 10 * 10
    assert verdict["attempts"][1]["resumed_from"]["step"] >= due - 10, "at most one cadence is lost"


def test_the_next_launch_continues_after_the_supervisor_and_the_job_outlives_its_viewer(
    make_job: Callable[..., Any],
) -> None:
    job = make_job(TOY)
    viewer = job.start()
    job.wait_for_step(25)
    for what in ("supervisor", "coordinator", "agent"):
        os.kill(job.pid_of(what), signal.SIGKILL)
    job.until("the workers to be gone", lambda: not job.marked(), 5)
    viewer.wait(60)

    viewer = job.start()
    job.wait_for_step(5, attempt=2)
    assert viewer.poll() is None, job.story()
    viewer.kill()
    job.hurry()
    assert job.zrun("wait", timeout=120).returncode == 0, job.story()
    assert job.verdict["state"] == "SUCCEEDED"
    assert len(job.verdict["attempts"]) == 2, job.story()
    assert len(list((job.folder / "runs").iterdir())) == 1
    job.until("the supervisor to be gone", lambda: not job.processes(), 20)
