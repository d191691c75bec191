"""examples/sharded, unedited and on default settings, on two nodes of a real Slurm with a null GPU each.

Every fault comes from outside, and nobody helps the job afterwards.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest
from tests.e2e.conftest import ROOT, Job
from tests.null_gpu.conftest import null_gpu_env, torch_version  # noqa: F401 - fixtures
from tests.stories.checker import COMPLAINT
from tests.support.build_cache import cached, numerical_facts
from tests.support.clusters.sharded_example import env

from zrun.core.run_dir import RunFolder
from zrun.formats.batches.records import RankRecord

__all__ = ["env"]

SOURCES = [ROOT / "examples/sharded" / name for name in ("train.py", "tiny_inputs.py", "zero3.json")]
JOB_FILE = ROOT / "examples/sharded/job.yaml"
WEIGHTS = "outputs/model.safetensors"
SAVE_STEPS = 25


class ShardedJob:
    """A copy of the example in Slurm. Each fault ends the current attempt, once that has trained."""

    def __init__(self, folder, slurm, env):
        folder.mkdir()
        for source in (*SOURCES, JOB_FILE):
            shutil.copy(source, folder)
        self.job = Job(folder, env | {"E2E_FOLDER": str(folder)})
        self.slurm = slurm
        self.attempt = 1
        self.lost_nodes = []

    def submit(self, *arguments):
        self.job.start("--on", "slurm", "--", *arguments)

    @property
    def slurm_id(self):
        return self.slurm.command("squeue", "-h", "-o", "%i")

    def signal_rank(self, rank, number):
        self._train_for(4)
        os.kill(self.job.ranks()[rank]["pid"], number)
        self.attempt += 1

    def preempt(self):
        """As with PreemptMode=REQUEUE: every process gets SIGTERM, without a warning."""
        self._train_for(2)
        self.slurm.command("scontrol", "requeue", self.slurm_id)
        self.attempt += 1

    def reach_time_limit(self):
        """Shorten this allocation so far that Slurm's warning is due. The next one gets the full time again."""
        self._train_for(2)
        update = ("scontrol", "update", f"JobId={self.slurm_id}")
        assert self.slurm.command("squeue", "-h", "-o", "%l") == "4:00:00"
        self.slurm.command(*update, "EndTime=now+660")
        self.slurm.until("the requeue", lambda: self.slurm.state(self.slurm_id) == "PENDING")
        self.slurm.command(*update, "TimeLimit=4:00:00")
        self.attempt += 1

    def pass_next_save(self):
        """Train a little beyond Trainer's next save, and return that save's step."""
        saved_step = (self._train_for(1) // SAVE_STEPS + 1) * SAVE_STEPS
        self._wait_for_step(saved_step + 2)
        return saved_step

    def wait_for_snapshot(self, after):
        """Return the step of the first snapshot beyond the step `after` that the status promises."""

        def promised_step():
            assert self.job.launches[0].poll() is None, "the job has ended"
            point = self.job.status().get("resume_point") or {}
            if point.get("tier") == "memory" and point["step"] > after:
                return point["step"]
            return None

        self._wait_for_step(after)
        return self.job.until(f"a snapshot after step {after}", promised_step, 200, every_s=0.2)

    def lose_first_node(self):
        """Cut its power at once."""
        node = self.slurm.command("squeue", "-h", "-o", "%B")
        self.slurm.lose_node(node)
        self.lost_nodes.append(node)
        self.attempt += 1

    def finish(self):
        """Return the verdict of the job, which must succeed as one run, without a warning."""
        assert self.job.finish(600) == 0, self.job.story()
        assert len(list((self.job.folder / "runs").iterdir())) == 1
        assert self.job.verdict["resume_risks"] == []
        assert [line for line in self.job.output().splitlines() if COMPLAINT.search(line)] == []
        self._check_batch_ids()
        self._check_seeks()
        return self.job.verdict

    def _check_seeks(self):
        """Each restart has passed over all but the last three batches. The first two steps leave none to pass over."""
        for number, attempt in enumerate(self.job.verdict["attempts"][1:], 2):
            step = attempt["resumed_step"]
            messages = [line["msg"] for line in self.job.log_lines(number, 0)]
            assert step <= 2 or f"zrun: a seek has skipped {2 * step - 3} batches of the data" in messages, number

    def _check_batch_ids(self):
        """Each rank has a batch of its own in each step, and the same one in every attempt."""
        run = RunFolder(next(self.job.folder.glob("runs/*")))
        names = {}
        for attempt, rank in product(range(1, self.attempt + 1), range(2)):
            steps = RankRecord.read(run.batch_records(attempt), rank).steps
            for step in sorted(steps)[:-1]:  # a fault may have come between the last step's micro-batches
                assert names.setdefault((step, rank), steps[step]) == steps[step], (attempt, rank, step)
        assert len(set(map(tuple, names.values()))) == len(names)

        listed = json.loads(self.job.zrun("batches", "--step", "2", "--json").stdout)
        assert [share["batch"] for share in listed["ranks"]] == names[2, 0] + names[2, 1]
        assert all(share["stream_batches"] for share in listed["ranks"])
        losses = [line for line in self.job.log_lines(self.attempt, 0) if "'loss'" in line["msg"]]
        assert losses
        assert all(line["batch"] for line in losses)

    def end(self):
        self.slurm.command("scancel", "--signal=KILL", "--full", "--user=root")
        self.job.end()
        for node in self.lost_nodes:
            self.slurm.start_node(node)
        for run in self.job.folder.glob("runs/*"):
            for memory in Path("/dev/shm").glob(f"zrun-{run.name}-*"):
                shutil.rmtree(memory, ignore_errors=True)
        self.slurm.until("an empty queue", lambda: not self.slurm_id)

    def _train_for(self, steps):
        return self._wait_for_step(self._wait_for_step(1) + steps)

    def _wait_for_step(self, step):
        def reached_step():
            assert self.job.launches[0].poll() is None, "the job has ended"
            for run in self.job.folder.glob("runs/*"):
                status = self.job._fetch_status(run)
                assert status.get("attempt", 0) <= self.attempt, "an attempt has ended without a fault"
                is_training = status.get("attempt") == self.attempt and status["state"] == "RUNNING"
                if is_training and (status["step"] or 0) >= step:
                    return status["step"]
            return None

        return self.job.until(f"step {step} of attempt {self.attempt}", reached_step, 200, every_s=0.2)


def undisturbed_weights(env, *arguments):
    def run_torchrun(folder):
        for source in SOURCES:
            shutil.copy(source, folder)
        command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "train.py"]
        result = subprocess.run(
            [*command, *arguments], cwd=folder, env=env, capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, result.stderr[-5000:]

    sources = [*SOURCES, ROOT / "tests/null_gpu/compute.py"]
    folder = cached("sharded-example", sources, run_torchrun, facts=[*numerical_facts(), env["LD_PRELOAD"], arguments])
    return (folder / WEIGHTS).read_bytes()


@pytest.fixture
def example(slurm, env, tmp_path):
    sharded_job = ShardedJob(tmp_path / "job", slurm, env)
    yield sharded_job
    sharded_job.end()


def test_a_kill_and_a_preemption(example, env):
    arguments = ("--steps", "20")
    example.submit(*arguments)
    example.signal_rank(1, signal.SIGKILL)
    example.preempt()
    verdict = example.finish()

    killed, preempted, finished = verdict["attempts"]
    assert len(killed["nodes"]) == 2
    assert preempted["outcome"] == "preempted"
    assert finished["resumed_from"]["step"] == preempted["last_step"]
    assert (example.job.folder / WEIGHTS).read_bytes() == undisturbed_weights(env, *arguments)


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("sharding", ["fsdp2", "zero3"])
def test_a_kill_a_hang_the_time_limit_and_the_loss_of_the_first_node(example, env, sharding):
    arguments = ("--sharding", sharding, "--save-steps", str(SAVE_STEPS))
    example.submit(*arguments)
    example.signal_rank(1, signal.SIGKILL)
    example.signal_rank(0, signal.SIGSTOP)
    example.reach_time_limit()
    saved_step = example.pass_next_save()
    example.lose_first_node()
    verdict = example.finish()

    faults = [incident for incident in verdict["incidents"] if not incident["suspicion"]]
    assert [(fault["class"], fault["rank"]) for fault in faults[:2]] == [("crash", 1), ("hang", 0)]
    _killed, _hung, out_of_time, without_first_node, finished = verdict["attempts"]
    assert out_of_time["outcome"] == "preempted"
    assert without_first_node["resumed_from"]["step"] == out_of_time["last_step"]
    assert finished["resumed_from"]["step"] >= saved_step
    assert len(set(finished["nodes"]) - set(example.lost_nodes)) == 2
    assert (example.job.folder / WEIGHTS).read_bytes() == undisturbed_weights(env, *arguments)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("sharding", ["fsdp2", "zero3"])
def test_the_snapshot_outlives_the_first_node(example, env, sharding):
    """Trainer saves after steps 100 and 200, and the node fails in between."""
    arguments = ("--sharding", sharding)
    example.submit(*arguments)
    mirrored_step = example.wait_for_snapshot(after=100)
    example.wait_for_snapshot(after=mirrored_step)  # a snapshot waits until the previous one has its mirror
    example.lose_first_node()
    steps_on_disk = [int(path.name[-6:]) for path in example.job.run_dir.glob("checkpoints/step-??????")]
    verdict = example.finish()

    _without_first_node, finished = verdict["attempts"]
    assert mirrored_step <= finished["resumed_from"]["step"] < 200
    assert finished["resumed_from"]["step"] not in steps_on_disk
    assert finished["resume_verified"]
    assert len(set(finished["nodes"]) - set(example.lost_nodes)) == 2
    assert (example.job.folder / WEIGHTS).read_bytes() == undisturbed_weights(env, *arguments)
