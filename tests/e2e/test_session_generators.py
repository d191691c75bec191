"""Which ranks of a real Session draw the same numbers, after a resize and without data."""

import pytest

pytestmark = [pytest.mark.e2e, pytest.mark.long]

SCRIPT = """
import os, random, sys
import numpy as np
import torch
from zrun.worker import Loader, Session

torch.manual_seed(0)
random.seed(int(os.environ["RANK"]))
data = Loader(range(60), global_batch=6) if sys.argv[1] == "data" else None
with Session(torch.nn.Linear(1, 1), data=data) as run:
    for _ in run.steps(int(sys.argv[2])):
        print("drew", run.step, torch.rand(()).item(), random.random(), np.random.rand())
"""


def draws(job, rank):
    """Return the numbers of torch, Python and NumPy by step."""
    lines = [line["msg"].split() for line in job.log_lines(1, rank) if line["msg"].startswith("drew")]
    return {int(step): numbers for _, step, *numbers in lines}


def run(make_job, arguments, *options, nproc):
    job = make_job(f"train.py {arguments}", nproc=nproc)
    (job.folder / "train.py").write_text(SCRIPT)
    assert job.run(*options) == 0, job.story()
    return job


def test_generators_that_were_equal_run_on_after_a_resize(make_job):
    before = run(make_job, "data 4", nproc=2)
    options = ("--set", f"checkpoint.resume={before.run_dir / 'checkpoints'}", "--allow-changed", "total_steps")
    after = run(make_job, "data 5", *options, nproc=3)

    from_torch, from_python, from_numpy = zip(*(draws(after, rank)[5] for rank in range(3)), strict=True)
    assert [len(set(numbers)) for numbers in (from_torch, from_python, from_numpy)] == [1, 3, 3]
    earlier_numbers = {number for rank in range(2) for numbers in draws(before, rank).values() for number in numbers}
    assert earlier_numbers.isdisjoint(from_torch + from_python + from_numpy)
    assert "RNG" not in after.output()


def test_a_session_without_data_says_once_that_its_ranks_will_differ(make_job):
    job = run(make_job, "none 1", nproc=2)
    assert set(draws(job, 0)[1]).isdisjoint(draws(job, 1)[1])
    assert job.output().count("set `rng: stream`") == 1
