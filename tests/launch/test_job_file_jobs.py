"""Real jobs of job files that are launched again with a change."""

import json

from tests.clusters.conftest import slurm
from tests.e2e.conftest import make_job

__all__ = ["make_job", "slurm"]

RECORD = """
import os, signal, sys, time, torch

def record(step, optimizer):
    if os.environ["RANK"] == "0":
        with open(".steps", "a") as steps:
            print(step, optimizer.param_groups[0]["lr"], file=steps)
        if step == 3:
            os.kill(os.getpid(), signal.SIGTERM)
    if os.environ["ZRUN_ATTEMPT"] == "1":
        time.sleep(0.2)
"""
TRAINER = """
from transformers import Trainer, TrainerCallback, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

class Record(TrainerCallback):
    def on_step_end(self, arguments, state, control, optimizer, **_):
        record(state.global_step, optimizer)

arguments = TrainingArguments("out", max_steps=100, logging_steps=int(sys.argv[1]), use_cpu=True, report_to=[])
Trainer(Model(8, 1), arguments, train_dataset=[{"x": torch.ones(8)}] * 64, callbacks=[Record()]).train()
"""
SESSION = """
from zrun.worker import Loader, Session

model = torch.nn.Linear(8, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=float(sys.argv[1]))
with Session(model=model, optimizer=optimizer, data=Loader(torch.ones(64, 8), global_batch=8, seed=1)) as run:
    for batch in run.steps(total=100):
        model(batch).sum().backward()
        optimizer.step()
        optimizer.param_groups[0]["lr"] *= 0.99
        record(run.step, optimizer)
"""


def steps_of(job):
    return [int(line.split()[0]) for line in (job.folder / ".steps").read_text().splitlines()]


def test_trainer_resumes_with_an_argument_that_leaves_its_training_alone(make_job):
    job = make_job("train.py")
    (job.folder / "train.py").write_text(RECORD + TRAINER)
    assert job.run("--", "50") == 105, job.story()
    run_dir = job.run_dir

    assert job.run("--", "25") == 0, job.story()
    assert steps_of(job) == list(range(1, 101))
    assert list(run_dir.parent.iterdir()) == [run_dir]
    assert "`25` in place of `50`" in job.output()
    assert "FAILED" not in job.output()


def test_a_new_run_gives_way_on_two_nodes_of_slurm(make_job, slurm):
    job = make_job("train.py", extra="preempt: {grace: 40s}\n", env={"SLURM_CONF": slurm.env["SLURM_CONF"]})
    (job.folder / "train.py").write_text(RECORD + TRAINER)
    assert job.run("--", "50") == 105, job.story()
    verdict = job.run_dir / "verdict.json"

    assert job.run("--on", "slurm", "--set", "nodes=2", "--set", "nproc_per_node=1", "--", "25") == 0, job.story()
    assert steps_of(job) == list(range(1, 101))
    assert [len(attempt["nodes"]) for attempt in json.loads(verdict.read_text())["attempts"]] == [1, 2]
    assert "`25` in place of `50`" in job.output()
    assert "FAILED" not in job.output()


def test_a_session_takes_an_edited_rate_only_if_that_is_allowed(make_job):
    job = make_job("train.py 0.125", nproc=1)
    (job.folder / "train.py").write_text(RECORD + SESSION)
    assert job.run() == 105, job.story()

    job_file = job.folder / "job.yaml"
    job_file.write_text(job_file.read_text().replace("0.125", "0.5"))
    assert job.run() == 100, job.story()
    assert "other optimizer settings: lr of group 0 was 0.125, not 0.5" in job.output()
    assert job.run("--resume", "--allow-changed", "optimizer") == 0, job.story()
    assert steps_of(job) == list(range(1, 101))
    assert "continues with new settings: lr of group 0 was 0.125, not 0.5" in job.output()
