"""What a late SIGTERM, as from `srun --kill-on-bad-exit`, does to a command that has its exit code."""

import os
import signal
import subprocess
import sys

import pytest

TASK = """
import signal, sys
from pathlib import Path
from zrun.cli.commands.running.child_command import run_launcher
from zrun.spec.job import JobSpec

code = run_launcher(JobSpec("task", ["sh", "-c", sys.argv[1]]), Path("runs").absolute())
signal.raise_signal(signal.SIGTERM)
sys.exit(code)
"""
PREEMPT = "kill -TERM $PPID; exec sleep 600"


@pytest.mark.parametrize(
    ("step", "script", "expected"),
    [("0", PREEMPT, 105), ("", PREEMPT, -signal.SIGTERM), ("0", "exit 1", -signal.SIGTERM)],
)
def test_a_preempted_task_of_srun_keeps_its_exit_code(tmp_path, step, script, expected):
    variables = os.environ | {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": step}
    task = subprocess.run([sys.executable, "-c", TASK, script], cwd=tmp_path, env=variables, check=False)
    assert task.returncode == expected
