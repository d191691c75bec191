"""Stop, resume, preempt, refuse: what a person at the terminal does to a job, and what bad input gets."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

SCRIPTS = Path(__file__).resolve().parent / "scripts"
TOY = f"{SCRIPTS / 'toy.py'} --steps 60 --pause 0.05"
MakeJob = Callable[..., Any]


def test_a_restart_costs_nothing_and_after_term_a_relaunch_resumes_with_the_current_file(
    make_job: MakeJob, weights_of: Callable[..., str]
) -> None:
    run = TOY.replace("60", "400")
    expected = weights_of(run)
    job = make_job(f"{run} --say before", restart="max_restarts: 0", extra="env: {GREETING: morning}\n")
    viewer = job.start()
    job.wait_for_step(13)
    assert job.zrun("restart").returncode == 0
    restarted = job.wait_for_step(13, attempt=2)["step"]
    reached = job.wait_for_step(restarted + 3, attempt=2)["step"]
    viewer.terminate()
    assert job.finish() == 105, job.story()
    assert job.verdict["state"] == "PREEMPTED"
    assert len(job.verdict["attempts"]) == 2, job.story()
    first, second = job.verdict["attempts"]
    assert second["resumed_from"]["step"] == first["last_step"] >= 13, job.story()
    assert job.verdict["incidents"] == []
    assert second["cause"] is None
    assert "restart requested" in second["began_because"]

    job.change("--say before", "--say after")
    job.change("morning", "evening")
    job.hurry()
    assert job.run() == 0, job.story()
    assert job.verdict["state"] == "SUCCEEDED"
    assert len(list((job.folder / "runs").iterdir())) == 1, "one run, two launches"
    for rank in (0, 1):
        assert job.log_lines(1, rank)[0]["msg"] == "said before, greeted morning"
        assert job.log_lines(3, rank)[0]["msg"] == "said after, greeted evening", job.story()
    assert job.verdict["attempts"][2]["resumed_from"]["step"] >= reached
    assert job.weights() == expected


@pytest.mark.long
def test_a_job_that_is_out_of_time_is_saved_and_ends_with_104(make_job: MakeJob) -> None:
    # The limit includes the ranks' start, which takes longer on a busy machine. A job that is out of time before its
    # first step must end in the same way, but has nothing to save.
    for limit_s in (15, 60):
        job = make_job(TOY.replace("60", "6000"), extra=f"max_duration: {limit_s}s\n")
        assert job.run() == 104, job.story()
        assert job.verdict["state"] == "STOPPED"
        assert "max_duration" in job.verdict["reason"]
        assert len(job.verdict["attempts"]) == 1, job.story()
        if job.verdict["attempts"][0]["last_step"]:
            break
    saved = max(c["step"] for c in job.verdict["checkpoints"])
    assert saved == job.verdict["attempts"][0]["last_step"] > 0, job.story()


def test_a_script_that_fails_at_import_is_not_retried(make_job: MakeJob) -> None:
    job = make_job("broken.py")
    (job.folder / "broken.py").write_text("import no_such_module_anywhere\n")
    assert job.run() == 100
    verdict = job.verdict
    assert len(verdict["attempts"]) == 1, job.story()
    assert verdict["incidents"][0]["exception"].startswith("ModuleNotFoundError")
    assert "broken.py:1" in verdict["incidents"][0]["where"]
    assert "no_such_module_anywhere" in job.output()


def test_a_missing_script_and_an_unknown_field_never_start_anything(make_job: MakeJob) -> None:
    job = make_job("not_there.py")
    assert job.run() == 2
    assert "not_there.py" in job.output()
    (job.folder / "job.yaml").write_text("name: toy\nrun: x.py\nnum_nodes: 2\n")
    assert job.run() == 2
    assert "job.yaml:3:1" in job.output()
    assert "nodes" in job.output()
    assert not (job.folder / "runs").exists()


@pytest.mark.long
def test_an_exit_code_reaches_the_verdict_and_not_zruns_own(make_job: MakeJob) -> None:
    job = make_job(TOY, fault="exit:1:4", restart="policy: never")
    assert job.run() == 100
    assert job.verdict["incidents"][0]["exit_code"] == 7
    assert job.verdict["incidents"][0]["rank"] == 1
    assert "exited with code 7" in job.output()


@pytest.mark.long
def test_a_job_runs_under_a_coordinator_and_agent_started_by_hand(make_job: MakeJob) -> None:
    import subprocess
    import sys

    job = make_job(TOY.replace("60", "20"))
    home = job.folder / "home"
    run = [sys.executable, "-m", "zrun.cli.main"]
    with (job.folder / "service.out").open("w") as out:
        coordinator = subprocess.Popen([*run, "coordinator", "--dir", str(home)], env=job.env, stdout=out, stderr=out)
        agent = None
        try:
            job.until("the coordinator", (home / "coordinator.json").exists, 30)
            address = json.loads((home / "coordinator.json").read_text())["address"]
            token = str(home / "token")
            agent = subprocess.Popen(
                [*run, "agent", "--join", address, "--token-file", token], env=job.env, stdout=out, stderr=out
            )
            job.env["ZRUN_TOKEN_FILE"] = token
            assert job.run("--coordinator", address) == 0, job.output() + (job.folder / "service.out").read_text()
            listed = json.loads(job.zrun("ls", "--json", "--coordinator", address).stdout)
            assert listed[0]["state"] == "SUCCEEDED"
        finally:
            for process in (agent, coordinator):
                if process is not None:
                    process.terminate()
                    process.wait(30)


def test_a_coordinator_that_is_not_there_is_exit_3(make_job: MakeJob) -> None:
    job = make_job(TOY)
    done = job.zrun("status", "--coordinator", "http://127.0.0.1:9")
    assert done.returncode == 3
    assert "127.0.0.1:9" in done.stderr
