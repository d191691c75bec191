"""An unseeded Session draws other numbers in each new run, and the same wherever a checkpoint is continued."""

import os
import re

import pytest

pytestmark = pytest.mark.long

SCRIPT = """
import os, random, signal
import torch
from zrun.worker import Loader, Session

print("split", torch.rand(()).item(), random.random(), os.environ["PYTHONHASHSEED"], flush=True)
with Session(torch.nn.Linear(1, 1), data=Loader(range(60), global_batch=6)) as run:
    for batch in run.steps(4):
        print("step", run.step, batch.tolist(), torch.rand(()).item(), flush=True)
        if run.step == 3 and os.environ["ZRUN_ATTEMPT"] == "1" and "KILL" in os.environ:
            os.kill(os.getpid(), signal.SIGKILL)
"""


def run(make_job, *options, **settings):
    job = make_job("train.py", every=2, **settings)
    (job.folder / "train.py").write_text(SCRIPT)
    assert job.run(*options) == 0, job.story()
    return job


def printed(job, word, attempt=1, rank=0):
    return [line["msg"].split()[1:] for line in job.log_lines(attempt, rank) if line["msg"].startswith(f"{word} ")]


def test_a_new_run_has_its_own_seed_and_a_restart_or_a_branch_keeps_it(make_job):
    first = run(make_job, env={"KILL": "1"})
    (split,) = printed(first, "split")
    assert split[2] == os.environ.get("PYTHONHASHSEED", "0")
    assert printed(first, "split", rank=1)[0][0] == split[0]
    assert printed(first, "split", attempt=2) == [split]

    other = run(make_job, nproc=1)
    assert set(printed(other, "split")[0][:2]).isdisjoint(split)
    (option,) = re.findall(r"`--set (seed=\d+)`", other.output())
    repeated = run(make_job, "--set", option, nproc=1)
    assert printed(repeated, "split")[0][:2] == printed(other, "split")[0][:2]
    assert printed(repeated, "step") == printed(other, "step")

    branch = run(make_job, "--set", f"checkpoint.resume={first.run_dir / 'checkpoints'}", nproc=1)
    assert printed(branch, "split") == [split]
    assert len(branch.verdict["attempts"]) == 1
