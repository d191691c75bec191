"""What a user does around the queue of a real Slurm: edits, second launches, resumes, and stops at awkward moments."""

import json
import os
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
from tests.clusters.login import SCRIPT, WITHIN_S
from tests.clusters.slurm import free_ports
from tests.e2e.conftest import ZRUN

from zrun.client.http import Client
from zrun.client.slurm_commands import FORGOTTEN, describe
from zrun.core.errors import NotAllowedError

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
LAUNCH = "launch --on slurm job.yaml"


def states(login):
    return [job["state"] for job in json.loads(login.zrun("ls --json"))]


def test_submit_edit_submit_runs_both_experiments(login):
    first = login.submit()
    login.write_job("train.py second", f"time: 4h, options: --dependency={first}")
    assert "`second` in place of `first`; starting another run" in login.attempt(f"{LAUNCH} --detach").stderr

    (login.folder / "job.yaml").unlink()
    login.finish()
    assert login.starts() == ["first", "second"]
    assert states(login) == ["SUCCEEDED", "SUCCEEDED"]


@pytest.mark.parametrize("way", ["launched", "rendered", "script of 0.6.0", "script of 0.7.0"])
def test_each_allocation_runs_the_submitted_job_with_its_own_variables(login, way):
    login.write_job("train.py first $RATE ${SLURM_RESTART_COUNT:-0}")
    settings = login.folder / ".env"
    settings.write_text("RATE=low\n")
    if way == "launched":
        job = login.submit("--env-file .env")
    elif way == "rendered":
        job = login.sbatch(login.zrun("render --to slurm job.yaml --env-file .env"))
    else:
        release = way.removeprefix("script of ")
        script = (Path(__file__).parents[1] / f"golden/slurm-1/job-{release}.sbatch").read_text()
        job = login.sbatch(script.replace("/project", str(login.folder)).replace("/bin/zrun", shlex.join(ZRUN)))
    login.admit()

    login.write_job("train.py second")
    settings.write_text("RATE=high\n")
    login.reach_time_limit(job)
    login.finish()
    assert login.starts() == ["first low 0", "first low 1"]
    assert states(login) == ["SUCCEEDED"]


def test_a_plain_stop_means_the_job_that_was_submitted_last(login):
    older = login.submit()
    login.submit("--set slurm.options=--hold -- second")
    login.admit()
    login.env["SCANCEL_PARTITION"] = "urgent"  # as a user's profile may set it
    login.zrun("stop")
    assert login.queued() == {older}
    assert states(login)[0] == "STOPPED"


def test_resume_keeps_the_job_and_the_options_of_its_submission(login):
    login.write_job("train.py $RATE", "options: --comment=mine")
    login.env |= {"RATE": "low", "SBATCH_TIMELIMIT": "3:00:00"}
    login.submit("--set resources.cpus=2")
    login.admit()
    login.zrun("stop")
    assert login.attempt("wait").returncode == 103

    (login.folder / "job.yaml").unlink()
    login.env |= {"RATE": "high", "SBATCH_TIMELIMIT": "1:00:00", "SBATCH_PARTITION": "urgent"}
    follower = login.start("resume")
    job = next(line for line in follower.stderr if "Slurm job" in line).split()[3].rstrip(";")
    assert login.slurm.command("squeue", "-h", "-j", job, "-o", "%l %P %k %c") == "3:00:00 main mine 2"

    login.admit()
    login.reach_time_limit(job)
    login.finish()
    assert follower.wait(WITHIN_S) == 0
    assert login.starts() == ["low"] * 3
    assert states(login) == ["SUCCEEDED"]


def test_a_resume_goes_back_to_a_step_only_in_its_first_allocation(login):
    def train_beyond(step, attempt):
        def has_trained():
            status = login.status()
            return (status["state"], status.get("attempt")) == ("RUNNING", attempt) and status["step"] > step

        login.until(f"step {step + 1}", has_trained)

    login.write_job(str(Path(__file__).with_name("gated.py")))
    login.set_queue("UP")
    login.submit()
    train_beyond(1, attempt=1)
    saved = json.loads(login.zrun("save --json"))["step"]
    train_beyond(saved + 1, attempt=1)
    login.zrun("stop")
    login.attempt("wait")

    job = login.zrun(f"resume --detach --step {saved}")
    train_beyond(saved + 1, attempt=2)
    login.reach_time_limit(job)
    (next(login.folder.glob("runs/*")) / "hurry").touch()
    _, second, third = json.loads(login.zrun("wait --json"))["attempts"]
    assert second["resumed_from"]["step"] == saved
    assert third["resumed_from"]["step"] == second["last_step"] > saved


def test_each_task_of_an_array_has_its_run_and_is_resumed_alone(login, monkeypatch):
    login.write_job("train.py ${SLURM_ARRAY_TASK_ID:-0}", "time: 4h, options: --array=1-3%1")
    array = login.submit()
    login.slurm.command("scancel", f"{array}_2")
    assert states(login) == ["PENDING", "STOPPED", "PENDING"]
    assert login.attempt(f"stop {array}").returncode == 2

    monkeypatch.setenv("SLURM_CONF", login.env["SLURM_CONF"])
    assert describe(f"{array}_9") == {"JobState": FORGOTTEN}

    login.finish()
    resumed = login.zrun(f"resume --detach {array}_2")
    assert login.queued() == {f"{resumed}_2"}
    login.finish()
    assert login.starts() == ["1", "3", "2"]
    assert states(login) == ["SUCCEEDED"] * 3


@pytest.mark.parametrize("cause", ["time limit", "requeue"])
def test_a_job_that_is_stopped_during_its_last_save_does_not_come_back(login, cause):
    saves_slowly = "import signal\nsignal.signal(signal.SIGTERM, lambda *_: open('saving', 'w'))\n"
    (login.folder / "train.py").write_text(saves_slowly + SCRIPT)
    job = login.submit()
    login.admit()
    login.slurm.command(*(("scontrol", "requeue") if cause == "requeue" else ("scancel", "-b", "-s", "USR1")), job)
    login.until("the save", (login.folder / "saving").exists)

    login.zrun("stop")
    login.finish(1)
    assert login.starts() == ["first"]
    assert states(login) == ["STOPPED"]


def test_a_job_that_fails_before_its_run_begins_names_the_cause(login):
    follower = login.start(LAUNCH)
    login.until("the submission", login.queued)
    (login.folder / "train.py").unlink()
    login.finish()

    assert "run: no file" in follower.communicate(timeout=WITHIN_S)[1]
    status = login.status()
    assert status["state"] == "FAILED"
    assert "run: no file" in Path(status["reason"].partition("see ")[2]).read_text()


def test_a_job_that_sbatch_refuses_leaves_no_run(login):
    assert login.attempt(f"{LAUNCH} --set slurm.partition=none").returncode == 2
    assert list(login.folder.glob("runs/*")) == []


def test_a_job_is_stopped_even_if_its_coordinator_cannot_be_reached(login):
    login.submit()
    login.admit()
    (file,) = login.folder.glob("runs/*/coordinator.json")
    (port,) = free_ports(1)
    file.write_text(json.dumps(json.loads(file.read_text()) | {"address": f"http://127.0.0.1:{port}"}))

    assert "through its run directory" in login.attempt("stop").stderr
    assert login.attempt("wait").returncode == 103


@pytest.fixture
def other_machine():
    """Yield the command prefix of a network namespace at 10.78.0.2, which reaches this machine at 10.78.0.1."""
    name = f"login{os.getpid()}"
    subprocess.run(["ip", "netns", "add", name], check=True)
    try:
        for command in (
            f"link add {name} type veth peer name eth0 netns {name}",
            f"address add 10.78.0.1/30 dev {name}",
            f"link set {name} up",
            f"-n {name} address add 10.78.0.2/30 dev eth0",
            f"-n {name} link set eth0 up",
        ):
            subprocess.run(["ip", *command.split()], check=True)
        yield ["nsenter", f"--net=/run/netns/{name}"]
    finally:
        subprocess.run(["ip", "link", "delete", name], check=False)
        subprocess.run(["ip", "netns", "delete", name], check=True)


@pytest.mark.parametrize(
    "command",
    [f"exec ZRUN {LAUNCH}", "srun env SLURM_SUBMIT_HOST=10.78.0.2 ZRUN python tool.py"],
    ids=["job file", "tool"],
)
def test_a_job_with_one_node_is_followed_and_stopped_from_another_machine(other_machine, login, command):
    (login.folder / "tool.py").write_text("import os\nos.system('torchrun --standalone train.py')\n")
    login.sbatch(
        f"#!/bin/bash\n#SBATCH -o own.log\nexport SLURM_SUBMIT_HOST=10.78.0.2\n{command.replace('ZRUN', shlex.join(ZRUN))}\n"
    )
    login.admit()

    login.prefix = other_machine
    login.until("the status", lambda: login.status()["state"] == "RUNNING")
    address = json.loads(login.zrun("dashboard --json"))["address"]
    assert address.startswith("http://10.78.0.1:")
    with pytest.raises(NotAllowedError), Client(address, "") as client:
        client.jobs()

    logs = login.start("logs -f")
    assert any("training" in line for line in logs.stdout)
    assert "run directory" not in login.attempt("stop").stderr
    assert login.attempt("wait").returncode == 103


@pytest.mark.parametrize("is_queued", [False, True], ids=["running", "queued"])
def test_a_shell_script_is_stopped_and_resumed_with_its_launch(login, is_queued):
    (login.folder / "train.sh").write_text("torchrun --standalone train.py first\n")
    (login.folder / "job.yaml").write_text("name: tune\nrun: bash train.sh\nstandby: {enabled: false}\n")
    job = login.submit()
    login.admit()
    runs = set(login.folder.glob("runs/*"))
    if is_queued:
        login.reach_time_limit(job)
    login.zrun("stop")
    login.drain()
    assert states(login) == ["STOPPED", "STOPPED"]

    login.zrun("resume --detach")
    login.finish()
    assert set(login.folder.glob("runs/*")) == runs
    assert states(login) == ["SUCCEEDED", "SUCCEEDED"]


def test_a_held_job_is_followed_through_two_allocations_and_then_releases_its_dependent(login):
    job = login.submit()
    logs = login.start("logs -f")
    assert f"Slurm job {job}: PENDING" in logs.stderr.readline()
    login.sbatch(f"#!/bin/bash\n#SBATCH --dependency=afterok:{job}\necho evaluation >> starts\n")
    login.slurm.command("scontrol", "uhold", job)
    login.slurm.command("scontrol", "update", f"JobId={job}", "TimeLimit=2:00:00", "JobName=other")
    assert "(JobHeldUser)" in login.status()["reason"]

    login.slurm.command("scontrol", "release", job)
    login.admit()
    assert any("training" in line for line in logs.stdout)
    login.reach_time_limit(job)
    login.finish()
    assert any("training" in line for line in logs.stdout)
    assert logs.wait(WITHIN_S) == 0
    assert login.starts() == ["first", "first", "evaluation"]


def test_no_other_command_takes_a_submitted_job_for_a_dead_one(login):
    login.submit()
    for command in (
        "describe",
        "events",
        "incidents",
        "metrics",
        "top",
        "stacks",
        "bundle",
        "ckpt ls",
        "logs",
        "debug",
    ):
        result = login.attempt(command)
        assert result.returncode != 1, command
        assert "zrun resume" not in result.stdout + result.stderr, command


def test_a_job_is_changed_as_the_manual_says(login):
    login.submit()
    login.admit()
    login.zrun("stop tune")
    login.attempt("wait tune")
    login.write_job("train.py second", "time: 2h")
    job = login.submit("--resume")
    assert login.slurm.command("squeue", "-h", "-j", job, "-o", "%l") == "2:00:00"

    login.finish()
    assert (login.starts(), states(login)) == (["first", "second"], ["SUCCEEDED"])


def test_a_job_whose_run_was_deleted_in_the_queue_trains_as_submitted(login):
    login.submit()
    shutil.rmtree(login.folder / "runs")
    login.write_job("train.py second")
    login.finish()
    assert (login.starts(), states(login)) == (["first"], ["SUCCEEDED"])
