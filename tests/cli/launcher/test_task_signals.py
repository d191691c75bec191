"""What the command of an srun task says of Slurm's warning."""

import signal
import subprocess
import sys

import pytest

from zrun.cli.launcher.follow import Viewer
from zrun.client.lookup import Target
from zrun.core import env
from zrun.launch.task_signals import TaskSignals

NOTICE = "the script has no handler for SIGUSR1 at this moment, so it will not requeue the job itself"
SCRIPT = "import signal, sys; signal.signal(signal.SIGUSR1, {handler}); print(flush=True); sys.stdin.read()"


@pytest.mark.parametrize(("handler", "notices"), [("signal.SIG_DFL", 1), ("print", 0)])
def test_a_warning_that_finds_no_handler_is_reported_once(make_run, capsys, handler, notices):
    folder = make_run("gpt2-0000aa", state="RUNNING")
    viewer = Viewer(Target(folder.job, "gpt2", folder, ""), owns_job=True, srun_task_signals=TaskSignals(""))
    command = [sys.executable, "-c", SCRIPT.format(handler=handler)]

    with subprocess.Popen(command, env={env.TASK: "1"}, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as script:
        script.stdout.readline()
        viewer.srun_task_signals.update({"nodes": [{"node": "a", "ranks": [{"pid": script.pid}]}]})
        viewer._on_signal(signal.SIGUSR1)
        viewer._on_signal(signal.SIGUSR1)
    assert capsys.readouterr().err.count(NOTICE) == notices
