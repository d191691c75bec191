"""Breakpoints in real jobs, from the launching terminal and from `zrun debug`."""

import os
import pty
import subprocess
import sys

import pytest
from tests.e2e.conftest import ZRUN

from zrun.client import ZrunError, submit

pytestmark = [pytest.mark.e2e, pytest.mark.long]

TWO_RANKS = """
import pdb
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank = dist.get_rank()
optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
for step in range(10):
    if step == 7:
        dist.breakpoint(1)
    dist.barrier()
    optimizer.step()
try:
    1 / rank
except ZeroDivisionError:
    breakpoint()
    raise
dist.barrier()
"""

SESSION = """
import os, sys, time
import torch
from zrun.worker import Session

print("given", sys.argv[1:], os.environ["GREETING"])
breakpoint()
model = torch.nn.Linear(1, 1)
with Session(model=model, optimizer=torch.optim.SGD(model.parameters())) as run:
    for _ in run.steps(total=100_000):
        time.sleep(0.05)
"""


def test_prompts_in_the_launching_terminal_outlast_the_watchdog(make_job):
    job = make_job("train.py", extra="watchdog: {step: 4s, patience: 1s}\n")
    (job.folder / "train.py").write_text(TWO_RANKS)
    keyboard, terminal = pty.openpty()
    with os.fdopen(keyboard, "wb", buffering=0) as keys, (job.folder / "launch-1.out").open("w") as out:
        command = [*ZRUN, "launch", "job.yaml"]
        job.launches.append(
            subprocess.Popen(command, cwd=job.folder, env=job.env, stdin=terminal, stdout=out, stderr=out)
        )
        os.close(terminal)
        job.until("a prompt", lambda: "[rank 1] (Pdb) " in job.output())
        job.until("a long wait", lambda: job.ranks()[1]["age_s"] > 8, every_s=0.5)
        keys.write(b"up\nprint('product', step * 6)\nnext\n")
        job.until("four prompts", lambda: job.output().count("[rank 1] (Pdb) ") == 4, 20)
        assert "product 42" in job.output()
        keys.write(b"continue\n")
        job.until("a prompt in the handler", lambda: "[rank 0] (Pdb) " in job.output(), 20)
        job.until("a wait", lambda: job.ranks()[0]["age_s"] > 2, 20, every_s=0.5)
        assert job.status()["incidents"] == []
        keys.write(b"quit\n")
        if sys.version_info >= (3, 14):
            job.until("a question", lambda: "Quit anyway?" in job.output(), 20)
            keys.write(b"y\n")
        assert job.finish(30) == 100, job.story()
    assert len(job.verdict["attempts"]) == 1
    assert "debugger" in job.verdict["reason"]


def test_a_job_submitted_from_python_is_debugged_saved_and_stopped(make_job, monkeypatch):
    files = make_job("train.py", nproc=1)
    (files.folder / "train.py").write_text(SESSION)
    monkeypatch.setenv("XDG_STATE_HOME", files.env["XDG_STATE_HOME"])
    overrides = {"checkpoint.every": "90000 steps"}
    job = submit(files.folder / "job.yaml", ["--lr", "1 2"], env={"GREETING": "hi"}, overrides=overrides)
    assert any(line.text == "given ['--lr', '1 2'] hi" for line in job.logs(follow=True))
    with pytest.raises(ZrunError, match="cannot save"):
        job.save()
    (files.folder / "commands").write_text("p 6 * 7\ncontinue\n")
    with (files.folder / "commands").open() as commands, (files.folder / "launch-1.out").open("w") as out:
        files.launches.append(subprocess.Popen([*ZRUN, "debug"], env=files.env, stdin=commands, stdout=out))
    files.wait_for_step(3)
    files.wait_for_state("RUNNING")
    step = job.save(timeout=60)
    assert (job.run_dir / f"checkpoints/step-{step:06d}/manifest.json").exists()
    assert job.stop()
    assert job.wait(timeout=60).exit_code == 103
    assert files.finish() == 0
    assert "[rank 0] (Pdb) 42" in files.output()
    files.until("the supervisor's exit", lambda: not files.processes(), every_s=0.5)


def test_a_breakpoint_without_input_fails_the_job_without_a_restart(make_job):
    job = make_job("train.py", nproc=1)
    (job.folder / "train.py").write_text("breakpoint()\nprint('went on')\n")
    assert job.run() == 100, job.story()
    assert len(job.verdict["attempts"]) == 1
    assert "the debugger was quit or had no input" in job.verdict["reason"]
    assert "went on" not in job.output()
