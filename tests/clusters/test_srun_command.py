"""`srun zrun ...` in place of `srun torchrun ...`, in a real Slurm."""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from tests.clusters.slurm import Slurm, environment, free_ports, kill, kill_at_once, name_of, parent_of, processes
from tests.e2e.conftest import SCRIPTS, ZRUN

WITHIN_S = 300
"""Far longer than any of this takes, and half of what the tasks would wait for each other outside srun."""


@pytest.mark.long
def test_one_task_per_node_forms_one_job(slurm, tmp_path):
    (port,) = free_ports(1)
    options = f"--nnodes 1:2 --rdzv_backend c10d --rdzv_endpoint localhost:{port} --rdzv_conf last_call_timeout=200"
    done = subprocess.run(
        ["srun", "--nodes=2", "--ntasks-per-node=1", *ZRUN, *options.split(), SCRIPTS / "plain_ddp.py", "3", "0"],
        cwd=tmp_path,
        env=slurm.env | {"XDG_STATE_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert len(re.findall(r"^step 3 ", done.stdout, re.MULTILINE)) == 2
    assert len(list(tmp_path.glob("runs/*/verdict.json"))) == 1


class Step:
    """The same command line on two nodes, started again and again."""

    def __init__(self, slurm, folder):
        self.slurm, self.folder, self.log = slurm, folder, folder / "srun.log"
        (self.port,) = free_ports(1)

    def start(self, *options, script=(SCRIPTS / "plain_ddp.py", "9999", "0.2"), srun=()):
        line = [*ZRUN, "--nnodes=2", f"--master-port={self.port}", "--set", "standby.enabled=false", *options]
        task = ["sh", "-c", 'PET_NODE_RANK=$SLURM_PROCID exec "$@"', "-", *line, *script]
        with self.log.open("w") as log:
            variables = self.slurm.env | {"XDG_STATE_HOME": str(self.folder), "PYTHONUNBUFFERED": "1"}
            self.srun = subprocess.Popen(
                ["srun", "-N2", "-n2", *srun, *task], cwd=self.folder, env=variables, stdout=log, stderr=log
            )

    def train(self, *options):
        """Wait for a line without a prefix. One with a prefix may be the last output of a task that was killed."""
        self.start(*options)
        self.slurm.until("steps", lambda: "\nstep 3 " in self.log.read_text() or self.srun.poll() is not None, WITHIN_S)
        assert self.srun.poll() is None, self.log.read_text()

    def kill_task(self, number, *, alone=False):
        """Unless `alone`, with all that it started, as Slurm's cgroups do."""
        marks = {f"SLURM_PROCID={number}".encode(), f"XDG_STATE_HOME={self.folder}".encode()}
        pids = {pid for pid in processes() if marks.issubset(environment(pid))}
        if alone:
            kill([pid for pid in pids if "slurmstepd" in name_of(parent_of(pid))])
            return
        pids |= {child.pid for pid in pids for child in psutil.Process(pid).children(recursive=True)}
        kill_at_once(pids)

    def verdict(self):
        (path,) = self.folder.glob("runs/*/verdict.json")
        return json.loads(path.read_text())


@pytest.fixture
def unconfined_slurm(tmp_path_factory):
    """Without cgroups, so that a task can die alone."""
    cluster = Slurm(tmp_path_factory.mktemp("slurm"), is_confined=False)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_a_dead_task_ends_the_step_and_the_same_command_continues_the_run(unconfined_slurm, tmp_path):
    slurm = unconfined_slurm
    step = Step(slurm, tmp_path)
    for number, alone in ((1, False), (0, True)):
        step.train()
        step.kill_task(number, alone=alone)
        assert step.srun.wait(WITHIN_S) != 0
        slurm.until("the preemption", lambda: step.verdict()["state"] == "PREEMPTED", WITHIN_S)

    step.train()
    assert "was preempted; zrun knows of no checkpoint" in step.log.read_text()
    step.kill_task(0)
    assert step.srun.wait(WITHIN_S) != 0

    step.train()
    assert "was interrupted; zrun knows of no checkpoint" in step.log.read_text()
    slurm.command("scancel", "--user=root")
    step.srun.wait(WITHIN_S)
    slurm.until("the stop", lambda: step.verdict()["state"] == "STOPPED", WITHIN_S)

    (tmp_path / "steps").write_text("1")
    step.start(f"--resume={step.verdict()['job']}")
    assert step.srun.wait(WITHIN_S) == 0, step.log.read_text()
    assert step.verdict()["state"] == "SUCCEEDED"


def test_a_task_that_refuses_to_start_ends_the_others(slurm, tmp_path):
    step = Step(slurm, tmp_path)
    step.start("--resume=plain-ddp-000000")
    assert step.srun.wait(WITHIN_S) != 0
    assert "is not a run of plain_ddp" in step.log.read_text()


@pytest.fixture
def impatient_slurm(tmp_path_factory):
    made = Slurm(tmp_path_factory.mktemp("slurm"), kill_wait_s=2)
    try:
        made.start()
        yield made
    finally:
        made.stop()


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_save_that_is_slower_than_killwait_begins_before_an_extended_time_limit(impatient_slurm, tmp_path):
    slurm, script = impatient_slurm, [Path(__file__).with_name("slow_save.py")]
    step, options = Step(slurm, tmp_path), ["--set=checkpoint.initial=false", "--set=checkpoint.memory_every=off"]
    step.start(*options, script=script, srun=["--time=1"])
    slurm.until("the run", lambda: "dashboard" in step.log.read_text(), WITHIN_S)
    slurm.command("scontrol", "update", "JobId=1", "TimeLimit=2")
    step.srun.wait(WITHIN_S)
    assert slurm.until("the end", lambda: slurm.state("1") != "COMPLETING" and slurm.state("1")) == "TIMEOUT"
    (events,) = tmp_path.glob("runs/*/events.jsonl")
    asked = [int(left) for left in re.findall(r'"save-asked".* (\d+)s before Slurm', events.read_text())]
    saved = step.verdict()["checkpoints"][-1]["step"]
    assert 6 < asked[-1] < 60
    assert f"step {saved + 10}\n" in step.log.read_text(), "it trained on after the save"

    (tmp_path / "done").touch()
    step.start(*options, script=script)
    assert step.srun.wait(WITHIN_S) == 0, step.log.read_text()
    assert re.findall(r"^step (\d+)$", step.log.read_text(), re.MULTILINE) == [str(saved + 1)] * 2


@pytest.mark.long
def test_the_steps_of_a_job_that_was_submitted_from_an_interactive_step_are_steps(slurm, tmp_path):
    show = shlex.join([sys.executable, "-c", "from zrun.launch.supervisor.slurm_job import step; print([step()])"])
    submit = shlex.join(["sbatch", "--wait", "--parsable", "--output=out", f"--wrap=srun {show}"])
    master, slave = os.openpty()
    with os.fdopen(master, "rb"), os.fdopen(slave, "rb") as terminal:
        command = ["srun", "--pty", "sh", "-c", f"{show} > interactive; {submit} > job"]
        subprocess.run(
            command, cwd=tmp_path, env=slurm.env, stdin=terminal, stdout=terminal, check=True, timeout=WITHIN_S
        )
    interactive, job, out = ((tmp_path / name).read_text().strip() for name in ("interactive", "job", "out"))
    assert (interactive, out) == ("['']", f"['{job}.0']")
