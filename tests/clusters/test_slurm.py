"""Jobs in a real Slurm: submitted, cancelled, out of time, and with nodes that vanish."""

import json
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from tests.clusters.slurm import Slurm, environment
from tests.e2e.conftest import SCRIPTS
from tests.support.clusters.slurm_jobs import memory_of_a_lost_node, slurm_id

from zrun.client import submit

MakeJob = Callable[..., Any]
NODES = "nodes: 2\npreempt: {grace: 40s}\n"


def queued(make_job: MakeJob, slurm: Slurm, steps: int, extra: str = NODES, pause: float = 0.1) -> Any:
    run = f"{SCRIPTS / 'toy.py'} --steps {steps} --pause {pause}"
    return make_job(run, nproc=1, extra=extra, env={"SLURM_CONF": str(slurm.home / "slurm.conf")})


def gated(make_job: MakeJob, slurm: Slurm, extra: str = "preempt: {grace: 40s}\n") -> Any:
    """A job that trains slowly until the test creates `hurry` in its run directory."""
    run = str(Path(__file__).with_name("gated.py"))
    return make_job(run, nproc=1, extra=extra, env={"SLURM_CONF": str(slurm.home / "slurm.conf")})


def test_a_cancelled_job_is_stopped_with_a_checkpoint_and_ranks_get_no_task_variables(
    make_job: MakeJob, slurm: Slurm
) -> None:
    job = queued(make_job, slurm, 3000)
    job.start("--on", "slurm")
    number = slurm_id(job)
    job.wait_for_step(5, within_s=900)
    ranks = job.marked()
    seen = {name for pid in ranks for name in names_of(pid) if name.startswith(("SLURM", "SRUN", "SBATCH"))}
    assert len(ranks) >= 2
    assert seen >= {"SLURM_SUBMIT_DIR", "SLURM_JOB_ID"}
    assert not seen & {"SLURM_PROCID", "SLURM_LOCALID", "SLURM_NODEID", "SLURM_NTASKS", "SLURM_NTASKS_PER_NODE"}
    slurm.command("scancel", number)
    assert job.finish(900) == 103, job.story()
    assert job.verdict["state"] == "STOPPED"
    assert "all ranks stopped after step" in job.verdict["reason"], job.story()
    assert slurm.until("the end of the job", lambda: slurm.state(number) == "CANCELLED")


def completed(slurm: Slurm, job: str) -> bool:
    return slurm.state(job) == "COMPLETED"


def names_of(pid: int) -> list[str]:
    return [entry.partition(b"=")[0].decode(errors="replace") for entry in environment(pid)]


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_at_its_time_limit_a_job_saves_is_requeued_and_resumes(make_job: MakeJob, slurm: Slurm) -> None:
    """The limit is real: Slurm's own signal comes some time before it."""
    job = gated(make_job, slurm)
    job.start("--on", "slurm")
    number = slurm_id(job)
    job.wait_for_step(2, within_s=900)
    slurm.command("scontrol", "update", f"JobId={number}", "EndTime=now+110")
    slurm.until("the requeue", lambda: slurm.state(number) == "PENDING")
    slurm.command("scontrol", "update", f"JobId={number}", "TimeLimit=60")
    (job.run_dir / "hurry").touch()
    assert job.finish(3000) == 0, job.story()
    assert [attempt["outcome"] for attempt in job.verdict["attempts"]][:1] == ["preempted"]
    assert job.verdict["attempts"][1]["resumed_from"]["step"] == job.verdict["attempts"][0]["last_step"]
    assert len(list((job.folder / "runs").iterdir())) == 1


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("size", ["nodes: 2", "nodes: '1:2'", "placement: {spares: 1}"], ids=["two", "range", "spare"])
def test_the_loss_of_the_first_node_begins_the_job_again_on_another(make_job: MakeJob, slurm: Slurm, size) -> None:
    job = gated(make_job, slurm, f"{size}\n")
    launch = job.start("--on", "slurm", "--set", "placement.gather=1m")
    number = slurm_id(job)
    job.wait_for_step(12, within_s=900)
    first = slurm.command("squeue", "-h", "-j", number, "-o", "%B")
    assert slurm.command("squeue", "-h", "-j", number, "-o", "%D") == "2"
    launch.send_signal(signal.SIGSTOP)  # the other node must do it alone
    slurm.lose_node(first)
    try:
        slurm.until("the requeue", lambda: slurm.state(number) == "PENDING")
        (job.run_dir / "hurry").touch()  # not sooner: if the first node was the spare, the rank has trained on
        launch.send_signal(signal.SIGCONT)
        assert job.finish(2400) == 0, job.story()
    finally:
        slurm.start_node(first)
        memory_of_a_lost_node(job)
    attempts = job.verdict["attempts"]
    assert [len(attempt["nodes"]) for attempt in attempts] == ([1, 1] if "spares" in size else [2, 2])
    assert first not in attempts[1]["nodes"]
    assert attempts[1]["resumed_from"]["step"] >= 10
    assert "or for Slurm to requeue the job" in job.output()
    assert "coordinator.log" not in job.output()
    assert "Restarts=1" in slurm.command("scontrol", "-o", "show", "job", number)
    assert len(list((job.folder / "runs").iterdir())) == 1


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_a_spare_replaces_a_node_lost_within_an_allocation(make_job: MakeJob, slurm: Slurm) -> None:
    job = gated(make_job, slurm, extra=f"{NODES}placement: {{spares: 1}}\n")
    job.start("--on", "slurm")
    number = slurm_id(job)
    job.wait_for_step(12, within_s=900)
    (first, lost), (spare,) = (nodes := job.verdict["attempts"][0]["nodes"]), {"n1", "n2", "n3"} - {*nodes}
    slurm.lose_node(lost)
    (job.run_dir / "hurry").touch()
    try:
        assert job.finish(2400) == 0, job.story()
    finally:
        slurm.start_node(lost)
        memory_of_a_lost_node(job)
    assert [attempt["nodes"] for attempt in job.verdict["attempts"]] == [[first, lost], [first, spare]]
    assert "Restarts=0" in slurm.command("scontrol", "-o", "show", "job", number), "Slurm had no part in it"


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_sbatch_takes_the_rendered_script_and_arrays_are_runs_of_their_own(make_job: MakeJob, slurm: Slurm) -> None:
    job = queued(make_job, slurm, 20, extra="preempt: {grace: 40s}\n")
    script = job.zrun(
        "render", "--to", "slurm", "job.yaml", "--", "--array=1-2", f"--chdir={job.folder}", timeout=300
    ).stdout
    number = slurm.command("sbatch", "--parsable", text=script)
    for task in (1, 2):
        slurm.until(f"task {task}", partial(completed, slurm, f"{number}_{task}"), 1800)
    states = [json.loads(path.read_text())["state"] for path in job.folder.glob("runs/*/verdict.json")]
    assert states == ["SUCCEEDED", "SUCCEEDED"]


def test_a_viewer_leaves_the_job_to_slurm(make_job: MakeJob, slurm: Slurm) -> None:
    job = queued(make_job, slurm, 20, extra="nodes: 1\n")
    launch = job.start("--on", "slurm")
    number = slurm_id(job)
    job.until("Slurm's word for it", lambda: f"Slurm job {number}: " in job.output(), 300)
    launch.send_signal(signal.SIGINT)
    assert job.finish(300) == 130
    assert slurm.state(number) in {"PENDING", "RUNNING"}
    slurm.command("scancel", number)


def test_the_client_submits_a_dict_and_follows_it_through_the_queue(slurm: Slurm, tmp_path, monkeypatch) -> None:
    for name, value in (("SLURM_CONF", slurm.home / "slurm.conf"), ("XDG_STATE_HOME", tmp_path)):
        monkeypatch.setenv(name, str(value))
    for name in ("SQUEUE_PARTITION", "SBATCH_PARTITION"):  # as a user's profile may set them
        monkeypatch.setenv(name, "urgent")
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("import sys; print(sys.argv[1])\n")
    fields = {"nodes": 2, "nproc_per_node": 1, "run": [Path("train.py"), "a $b 'c'"], "slurm": {"partition": "main"}}
    first, second = (submit({"name": name, **fields}, on="slurm") for name in ("first", "second"))
    assert (second.status().state, second.run_dir.is_dir(), second.stop()) == ("PENDING", True, True)
    assert [line.text for line in first.logs(follow=True, ranks=[1]) if line.raw["stream"] == "stdout"] == ["a $b 'c'"]
    assert (first.wait(600).exit_code, first.name, first.run_dir.parent) == (0, "first", tmp_path / "runs")
    assert (second.wait(600).state, slurm.state(second.slurm_id)) == ("STOPPED", "CANCELLED")
    assert " Partition=main " in slurm.command("scontrol", "-o", "show", "job", first.slurm_id)


@pytest.mark.long
@pytest.mark.parametrize("is_rendered", [False, True])
def test_sbatch_gets_the_job_files_time_limit_and_options_as_written(make_job, slurm, is_rendered):
    comment = r"""it's "a" \ b\c #1 $HOME `id`; --hold"""
    quoted = comment.replace("'", "''")
    job = gated(make_job, slurm, f"slurm:\n  time: 4:00:00\n  options: [--hold, '--comment={quoted}']\n")
    if is_rendered:
        number = slurm.command("sbatch", "--parsable", text=job.zrun("render", "--to", "slurm", "job.yaml").stdout)
    else:
        job.env["SBATCH_TIMELIMIT"] = "15"
        number = job.zrun("launch", "--on", "slurm", "--detach", "job.yaml").stdout.strip()
    shown = slurm.command("squeue", "-h", "-j", number, "-o", "%l|%T|%k")
    slurm.command("scancel", number)
    assert shown == f"4:00:00|PENDING|{comment}"


@pytest.mark.long
def test_a_job_is_requeued_if_its_first_node_is_set_down_while_it_still_answers(make_job, slurm):
    job = make_job("wait.py", nproc=1, extra="nodes: 2\n", env={"SLURM_CONF": slurm.env["SLURM_CONF"]})
    (job.folder / "wait.py").write_text("import time\nopen('up', 'w')\ntime.sleep(600)\n")
    number = job.zrun("launch", "--on", "slurm", "--detach", "job.yaml").stdout.strip()
    slurm.until("the ranks", (job.folder / "up").exists)

    first = slurm.command("squeue", "-h", "-j", number, "-o", "%B")
    slurm.command("scontrol", "update", f"NodeName={first}", "State=DOWN", "Reason=test")
    try:
        slurm.until("the end of the allocation", lambda: slurm.state(number) in {"PENDING", "FAILED"})
        assert "Restarts=1" in slurm.command("scontrol", "show", "job", number)
    finally:
        slurm.command("scancel", number)
        job.end()
        memory_of_a_lost_node(job)
        slurm.lose_node(first)
        slurm.start_node(first)  # a node that registers returns to service
