"""`srun zrun python train.py` with one task per rank, on a real Slurm, compared with the same job without zrun."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from tests.clusters.slurm import Slurm, free_ports
from tests.support.clusters.tasks import JobOfTasks

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

WITHIN_S = 400
BATCH_SCRIPT = """#!/bin/bash
#SBATCH --nodes={nodes} --ntasks-per-node={tasks} --gpus-per-task=1 --output=log --open-mode=append
export MASTER_ADDR=127.0.0.1 MASTER_PORT={port}
srun --job-name=train {command}
"""
BIND = 'cores=({cores}); exec taskset -c "${{cores[SLURM_LOCALID % ${{#cores[@]}}]}}" "$@"\n'
"""Gives each task one core, as Slurm's task/affinity would."""
LINES = """export RANK=$SLURM_PROCID WORLD_SIZE=$SLURM_NTASKS
python -u -W ignore train.py "$@" 2>&1 | cat
echo "the line of task $RANK has ended with ${PIPESTATUS[0]}"
"""


class Batch:
    """One submission of the batch script, in a folder of its own."""

    def __init__(self, slurm, folder, command, nodes, tasks, *, is_slow):
        self.slurm = slurm
        self.folder = folder
        folder.mkdir()
        shutil.copy(Path(__file__).with_name("per_task.py"), folder / "train.py")
        shutil.copy(Path(__file__).with_name("published.py"), folder)
        (folder / "published.sh").write_text("python published.py\n")
        (folder / "guarded.sh").write_text("python train.py guarded ZRUN_JOB\n")
        (folder / "bind.sh").write_text(BIND.format(cores=" ".join(map(str, os.sched_getaffinity(0)))))
        (folder / "train.sh").write_text("python train.py loop\n")
        (folder / "lines.sh").write_text(LINES)
        (folder / "log").touch()
        if is_slow:
            (folder / "slow").touch()

        path = f"{Path(sys.executable).parent}:{slurm.env['PATH']}"
        self.job = JobOfTasks(folder, slurm.env | {"PATH": path, "XDG_STATE_HOME": str(folder / "state")})
        script = BATCH_SCRIPT.format(nodes=nodes, tasks=tasks, port=free_ports(1)[0], command=command)
        sbatch = ["sbatch", "--parsable"]
        self.number = subprocess.check_output(sbatch, input=script, cwd=folder, env=self.job.env, text=True).strip()

    @property
    def log(self):
        return (self.folder / "log").read_text()

    def steps(self):
        return [int(step) for step in re.findall(r"^step (\d+)$", self.log, re.MULTILINE)]

    def starts(self, rank):
        return (self.folder / f"starts-{rank}").read_text().splitlines()

    def count_processes(self, *words):
        """Count this batch's processes that have these arguments."""
        processes = [process.info for process in psutil.process_iter(["cmdline", "cwd"])]
        own = [process for process in processes if Path(process["cwd"] or "/").is_relative_to(self.folder)]
        return sum(set(words) <= set(process["cmdline"] or ()) for process in own)

    def results(self):
        files = [*self.folder.glob("weights-*"), *self.folder.glob("task-?")]
        return {file.name: file.read_text() for file in files}

    def has_ended(self):
        return self.slurm.state(self.number) not in {"PENDING", "RUNNING", "COMPLETING"}

    def until(self, what, check):
        self.slurm.until(what, lambda: check() or self.has_ended(), WITHIN_S)
        assert not self.has_ended()

    def kill_rank(self, rank):
        os.kill(self.job.ranks()[rank]["pid"], signal.SIGKILL)

    def warn(self, number, receivers):
        """proctrack/linuxproc signals all processes of a step, and proctrack/cgroup only its tasks."""
        self.until("steps", lambda: 8 in self.steps())
        if receivers == "all" or self.slurm.is_confined:
            self.slurm.command("scancel", f"--signal={number.name}", self.number)
        else:
            for file in self.folder.glob("task-pid-*"):
                os.kill(int(file.read_text()), number)
        self.until("the requeue", lambda: self.slurm.state(self.number) == "PENDING")

    def finish(self):
        (self.folder / "slow").unlink(missing_ok=True)
        self.slurm.until("the end", self.has_ended, WITHIN_S)
        assert self.slurm.state(self.number) == "COMPLETED"
        return self


@pytest.fixture
def receivers():
    return "tasks"


@pytest.fixture
def slurm(tmp_path_factory, receivers):
    cluster = Slurm(tmp_path_factory.mktemp("slurm"), kill_wait_s=30, is_confined=receivers == "tasks")
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
def submit(slurm, tmp_path):
    batches = []

    def submit_batch(command, nodes, tasks):
        folder = tmp_path / str(len(batches))
        batches.append(Batch(slurm, folder, command, nodes, tasks, is_slow="zrun" in command))
        return batches[-1]

    yield submit_batch
    for batch in batches:
        print(batch.log)
    slurm.command("scancel", "--user=root")
    slurm.until("an empty queue", lambda: not slurm.command("squeue", "-h"))


def causes(verdict):
    return [(incident["class"], incident["rank"]) for incident in verdict["incidents"] if not incident["suspicion"]]


def faults(verdict):
    """A requeue's SIGTERM becomes an incident if another task reports it before the first."""
    return [(kind, rank) for kind, rank in causes(verdict) if kind != "preemption"]


def test_lightning_recovers_from_a_snapshot_on_two_nodes_of_two_tasks(submit):
    batch = submit("zrun python train.py fit", 2, 2)
    batch.until("a snapshot", lambda: 8 in batch.steps() and (batch.job.status().get("resume_point") or {}).get("step"))
    listed = re.findall(r"\S+-[0-9a-f]{6}\b", batch.job.zrun("ls").stdout)
    assert listed == [batch.job.run_dir.name]

    batch.kill_rank(3)
    verdict = batch.finish().job.verdict
    assert causes(verdict) == [("crash", 3)]
    assert verdict["attempts"][1]["resumed_from"]["tier"] == "memory"
    assert verdict["resume_risks"] == []
    assert list(batch.folder.glob("runs/*/")) == [batch.job.run_dir]
    assert batch.results() == submit("python train.py fit", 2, 2).finish().results()


@pytest.mark.parametrize(("nodes", "tasks", "receivers"), [(2, 1, "all"), (1, 2, "tasks"), (1, 1, "tasks")])
def test_lightning_requeues_its_job(submit, nodes, tasks, receivers):
    batch = submit("zrun python train.py fit", nodes, tasks)
    batch.warn(signal.SIGUSR1, receivers)
    batch.finish()

    assert [file.name for file in batch.folder.glob("hpc_*")] == ["hpc_ckpt_1.ckpt"]
    (verdict,) = (json.loads(file.read_text()) for file in batch.folder.glob("runs/*/verdict.json"))
    assert (verdict["attempt"], verdict["resume_risks"]) == (2, [])
    assert verdict["attempts"][1]["resumed_step"] >= 8
    assert batch.results() == submit("python train.py fit", nodes, tasks).finish().results()


@pytest.mark.parametrize("receivers", ["all", "tasks"])
def test_a_plain_script_gets_its_warning_once(submit, receivers):
    batch = submit("zrun python train.py loop", 1, 2)
    batch.warn(signal.SIGUSR2, receivers)
    batch.finish()

    assert sorted(re.findall(r"task (\d) was warned", batch.log)) == ["0", "1"]
    assert batch.steps() == list(range(1, 101))
    assert (batch.job.verdict["attempt"], causes(batch.job.verdict)) == (2, [])


def test_plain_scripts_below_a_shell_script_restart_together(submit):
    batch = submit("bash bind.sh zrun bash train.sh", 1, 2)
    batch.until("steps", lambda: 8 in batch.steps())
    batch.kill_rank(1)

    assert causes(batch.finish().job.verdict) == [("crash", 1)]
    assert (len(batch.starts(1)), batch.steps().count(1)) == (2, 1)
    assert batch.results() == submit("bash bind.sh bash train.sh", 1, 2).finish().results()


UNUSED_AFTER_JOIN = {
    "Archive.path",
    "CommandFolder.path",
    "Preload._record_path",
}
"""What may still name the task's own job. Anything else needs one of the rank's `join_listeners`."""


def test_tasks_join_in_place_and_start_once_in_each_attempt(submit):
    batch = submit("zrun python published.py", 2, 1)
    batch.until("steps", lambda: 8 in batch.steps())
    assert [len(batch.starts(rank)) for rank in (0, 1)] == [1, 1]
    assert (batch.count_processes("coordinator"), batch.log.count("dashboard: ")) == (1, 1)
    assert list(batch.folder.glob("runs/*/")) == [batch.job.run_dir]
    for rank in (0, 1):
        assert set((batch.folder / f"holders-{rank}").read_text().split()) <= UNUSED_AFTER_JOIN
        stored = (batch.job.run_dir / f"logs/attempt-1/rank-{rank}.jsonl").read_text()
        for line in (f"task {rank} sets up", f"the child of task {rank} still prints"):
            assert (batch.log.count(line), stored.count(line)) == (1, 1)

    batch.kill_rank(1)
    batch.until("the restart", lambda: "attempt 3 resumed" in batch.log)  # attempt 2 reads the old port
    batch.slurm.command("scontrol", "requeue", batch.number)
    batch.until("the next allocation", lambda: "attempt 4 resumed" in batch.log)
    assert batch.count_processes("coordinator") == 1

    assert faults(batch.finish().job.verdict) == [("crash", 1), ("refusal", None)]
    assert batch.steps().count(1) == 1
    assert all("waits up to 120 s" in line for line in batch.log.splitlines() if "warning" in line)
    # Every attempt of a rank draws the same numbers, and the two ranks draw different ones.
    assert [batch.starts(rank) for rank in (0, 1)] == [4 * batch.starts(rank)[:1] for rank in (0, 1)]
    assert batch.starts(0) != batch.starts(1)


@pytest.mark.parametrize(("arguments", "starts"), [("fit", 1), ("loop ZRUN_JOB", 2)])
def test_a_line_of_a_shell_script_joins_the_other_tasks_and_resumes_their_run(submit, arguments, starts):
    """A script that names the variable of its job cannot join in place."""
    batch = submit(f"zrun bash lines.sh {arguments}", 2, 1)
    batch.until("steps", lambda: 8 in batch.steps())
    assert [len(batch.starts(rank)) for rank in (0, 1)] == [starts, starts]
    assert batch.log.count("dashboard: ") == 1
    batch.slurm.command("scontrol", "requeue", batch.number)
    batch.until("the next allocation", lambda: "attempt 2 resumed" in batch.log)

    assert faults(batch.finish().job.verdict) == []
    assert (len(batch.starts(1)), batch.steps().count(1)) == (starts + 1, 1)
    assert sorted(re.findall(r"the line of task (\d) has ended with (\d+)", batch.log)) == [("0", "0"), ("1", "0")]
    assert list(batch.folder.glob("runs/*/")) == [batch.job.run_dir]


def test_a_line_that_is_no_job_has_a_second_start_only_in_the_first_allocation(submit):
    batch = submit("zrun --max-restarts 0 bash published.sh", 1, 2)
    batch.until("steps", lambda: 8 in batch.steps())
    # The second start reads the port of the first, which costs a third.
    assert (len(batch.starts(1)), batch.log.count("dashboard: ")) == (3, 1)
    batch.slurm.command("scontrol", "requeue", batch.number)
    batch.until("the next allocation", lambda: "attempt 3 resumed" in batch.log)

    assert faults(batch.finish().job.verdict) == [("refusal", None)]
    assert (len(batch.starts(1)), batch.steps().count(1)) == (4, 1)


def test_torchruns_restarted_ranks_wait_for_the_newly_published_file(submit):
    torchrun = "torchrun --nnodes 2 --node-rank $SLURM_NODEID --master-port $MASTER_PORT"
    batch = submit(f"bash -c 'exec zrun {torchrun} published.py'", 2, 1)
    batch.until("steps", lambda: 8 in batch.steps())
    batch.kill_rank(1)

    assert causes(batch.finish().job.verdict) == [("crash", 1), ("refusal", None)]
    assert (len(batch.starts(1)), batch.steps().count(1)) == (3, 1)


def test_a_set_up_that_cannot_run_twice_runs_once(submit):
    batch = submit("zrun --name sweep --max-restarts 0 python train.py guarded", 1, 2).finish()

    assert batch.job.verdict["incidents"] == []
    assert batch.steps() == list(range(1, 101))
    assert (batch.folder / "table-0").read_text() == "start\n"


def test_a_set_up_that_refuses_its_first_start_costs_no_restart(submit):
    batch = submit("zrun --max-restarts 0 bash guarded.sh", 1, 2).finish()

    assert causes(batch.job.verdict) == [("refusal", None)]
    assert batch.steps() == list(range(1, 101))
    assert sorted(file.name for file in batch.folder.glob("out*/*")) == ["config.json", "initial.pt"]
    assert (batch.folder / "table-0").read_text() == "start\nstart\n"
    assert len(set(re.findall(r"task 0 has (\d+) cores", batch.log))) == 1


def test_tasks_that_skip_finished_work_do_it_once(submit):
    batch = submit("zrun bash -c 'python train.py evaluate & wait'", 1, 2).finish()

    assert causes(batch.job.verdict) == [("refusal", None)]
    assert sorted(re.findall(r"task (\d) evaluates", batch.log)) == ["0", "1"]
    assert [file.read_text() for file in batch.folder.glob("results-*")] == ["done", "done"]


def test_lines_that_join_no_common_group_run_once_each(submit):
    batch = submit("zrun bash lines.sh alone", 1, 2).finish()

    assert sorted(re.findall(r"task (\d) begins", batch.log)) == ["0", "1"]
    assert (batch.log.count("has ended with 0"), batch.job.joined_runs()) == (2, [])


def test_a_fault_in_an_independent_line_restarts_only_that_line(submit):
    batch = submit("zrun bash lines.sh sweep", 1, 2).finish()

    assert [len(batch.starts(rank)) for rank in (0, 1)] == [1, 2]
    assert (batch.log.count("has ended with 0"), batch.job.joined_runs()) == (2, [])
    assert batch.results()["weights-1"] == batch.results()["weights-0"]


def test_tasks_that_join_no_common_group_stay_independent(submit):
    batch = submit("zrun python train.py alone", 1, 2).finish()

    assert sorted(re.findall(r"task (\d) begins", batch.log)) == ["0", "1"]
    assert (len(list(batch.folder.glob("runs/*/"))), batch.job.joined_runs()) == (2, [])
    assert batch.log.count("dashboard: ") == 2


SPLIT = """
import importlib, os, torch
import zrun

rank = int(os.environ["SLURM_PROCID"])
with open(f"starts-{rank}", "a") as file:
    print(torch.randperm(20).tolist(), file=file)
group = importlib.import_module("torch.distributed")  # as in an installed package, which no scan of the script sees
group.init_process_group("gloo", rank=rank, world_size=2)
group.barrier()
group.destroy_process_group()
"""
SAMPLE = """
import os, torch
from zrun.worker import Session

with open(f"starts-{os.environ['SLURM_PROCID']}", "a") as file:
    print(torch.randperm(20).tolist(), file=file)
"""


@pytest.mark.parametrize(
    ("command", "script", "is_shared"),
    [
        ("python {}", SPLIT, True),
        ("bash -c 'WORLD_SIZE=2 python {}; true'", SAMPLE, True),
        ("bash -c 'python {}; true'", SAMPLE, False),
    ],
    ids=["script", "line-of-a-rank", "independent-line"],
)
def test_tasks_share_a_seed_unless_they_are_independent_lines(submit, tmp_path, command, script, is_shared):
    (file := tmp_path / "draws.py").write_text(script)
    batch = submit(f"zrun {command.format(file)}", 1, 2).finish()

    assert len(batch.starts(0)) == 1
    assert (batch.starts(0) == batch.starts(1)) == is_shared
