"""An unedited loop resumes in its second attempt, with each writer of checkpoints under each strategy that it serves.

The exports and the moments of the fault are spread over those pairs.
"""

import shutil
import sys

import pytest
from tests.e2e.conftest import SCRIPTS
from tests.forking import starts
from tests.support.e2e.own_writers import ROWS

pytestmark = pytest.mark.long

SCRIPT = SCRIPTS / "unedited/any_writer.py"
FAULTS = {
    "before": ("--kill-at 4", 0),
    "first": ("--kill-at 6", 6),
    "after": ("--kill-at 12", 12),
    "during": ("--kill-at 18 --in-save", 12),
    "between": ("--kill-at 16", 12),
}
"""The script's arguments, and the step of the last complete checkpoint."""


def resume_by_hand(job, arguments, nproc, step):
    """Return the script's result under plain torchrun, from a copy of the job's checkpoint of `step`."""
    folder = job.folder.with_name("by-hand")
    out = shutil.copytree(job.folder / "out", folder / "out")
    if (out / "latest").exists():  # DeepSpeed's own way to choose
        (out / "latest").write_text(f"step-{step}")
        arguments = [*arguments, "--resume", str(out)]
    elif step:
        (checkpoint,) = out.glob(f"step-{step}*")
        arguments = [*arguments, "--resume", str(checkpoint)]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={nproc}"]
    done = starts.run([*torchrun, str(SCRIPT), *arguments], cwd=folder, env=job.env, timeout=300)
    assert done.returncode == 0, done.stderr
    return (folder / "result").read_text()


@pytest.mark.parametrize(("writer", "strategy", "export", "export_step", "fault"), ROWS)
def test_the_second_attempt_ends_as_a_resume_by_hand(make_job, writer, strategy, export, export_step, fault):
    kill, step = FAULTS[fault]
    step = 0 if writer == "none" else step
    nproc = 4 if strategy == "hsdp" else 2
    job = make_job(f"{SCRIPT} {writer} {strategy} {export} --export-at {export_step} {kill}", nproc=nproc)
    assert job.run() == 0, job.story()
    assert [attempt["first_step"] for attempt in job.verdict["attempts"]] == [1, step + 1], job.story()
    assert "SIGKILL" in job.verdict["incidents"][0]["headline"]
    assert job.verdict["resume_risks"] == []
    assert (job.folder / "result").read_text() == resume_by_hand(job, [writer, strategy, export], nproc, step)


def test_an_export_without_a_checkpoint_costs_one_start(make_job):
    job = make_job(f"{SCRIPT} dcp fsdp1 best --export-at 2 --kill-at 4")
    assert job.run() == 0, job.story()
    assert [attempt["first_step"] for attempt in job.verdict["attempts"]] == [1, None, 1], job.story()
    assert (job.folder / "result").read_text() == resume_by_hand(job, ["dcp", "fsdp1", "best"], 2, 0)
