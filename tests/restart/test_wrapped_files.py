"""Which changes stop the restart of a rank that is a shell. The shell and its Python are real processes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.restart.edited_jobs import job, make
from tests.worker.hooked import install

from zrun.formats.inputs import record
from zrun.restart.inputs import hooks, wrappers

__all__ = ["install", "job"]

TRAIN = "import model\nopen('settings.yaml').read()\n"


@pytest.fixture
def run(job, monkeypatch):
    """Return a function that starts attempt 1 as `bash job.sh`, and returns its output."""
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.setenv("XDG_CACHE_HOME", str(job.root / "cache"))

    def run(script, train=TRAIN, **settings):
        job.edit("job.sh", script)
        job.edit("train.py", train)
        job.start(1, **settings)
        wrappers.record_scripts(["/bin/bash", "job.sh"])
        wrappers.pass_on(hooks.steps.rank, takes_over_launches=False)
        job.outside()
        done = subprocess.run(["bash", "-e", "job.sh"], env=os.environ, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout

    return run


@pytest.mark.parametrize(
    ("script", "settings"),
    [
        ("python train.py", {}),
        ("python train.py", {"disable_hooks": ["ld-preload"]}),
        ("mkdir out; cd out; cd ..; exec nice python -u -m train", {}),
        ("python -c \"import subprocess; subprocess.run(['python', 'train.py'])\"", {}),
    ],
)
def test_an_edit_below_the_shell_stops_the_restart(job, run, script, settings):
    run(script, **settings)
    for name in ("job.sh", "train.py", "model.py", "settings.yaml"):
        text = Path(name).read_text()
        job.edit(name)
        job.stops(f"{name} was edited")
        job.edit(name, text)
    job.restarts()


@pytest.mark.parametrize(
    ("line", "is_input"),
    [
        ("source tools/env.sh", True),
        ('true && . "$(dirname "$0")/tools/env.sh"', True),
        ("A=1 bash -x \\\n tools/env.sh 2> /dev/null", True),
        ("bash tools/outer", True),
        ("chmod +x tools/*; nice ./tools/env.sh", True),
        ("cp tools/env.sh ..", False),
        ("LOG=$PWD/tools/env.sh", False),
        ("true rate=1 tools/env.sh", False),
        ("# source tools/env.sh", False),
        ("ls . tools/env.sh", False),
    ],
)
def test_a_further_script_counts_if_the_shell_runs_it(job, run, line, is_input):
    make("tools/outer")
    job.edit("tools/outer", "source $(dirname $0)/env.sh")
    job.edit("tools/env.sh", "#!/bin/sh\nRATE=1")
    run(line)
    job.edit("tools/env.sh")
    job.stops("env.sh was edited") if is_input else job.restarts()


@pytest.mark.parametrize(
    "script",
    [
        "python train.py; echo 2 > settings.yaml",
        "sleep 0.02; cp -a . ../staged; (cd ../staged; python train.py); rm -r ../staged",
        "sleep 0.02; N=settings.yaml; date +%N > $N; python train.py; date +%N > $N",
        "python train.py; python -c \"open('settings.yaml', 'w')\"",
    ],
)
def test_what_the_shell_or_its_programs_write_is_no_edit(job, run, script):
    run(script)
    job.restarts()


def test_the_program_finds_its_own_module_with_a_standard_name(job, run):
    make("queue.py")
    assert run("python train.py", "import queue, sys\nprint(queue.RATE, sys.path[0])") == f"1 {Path.cwd()}\n"


COMPILED_STEP = """
import torch
optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
step = torch.compile(lambda: optimizer.step(), backend="eager")
torch._logging.set_logs(all=40)
step()
step()
torch._dynamo.config.error_on_recompile = True
step()
open("settings.yaml").read()
"""


@pytest.mark.long
def test_a_compiled_step_is_counted_without_a_warning_or_a_recompilation(job, run):
    run("python train.py", COMPILED_STEP)
    (entry,) = (entry for entry in record.read_all(job.root / "run") if entry.get("file", "").endswith(".yaml"))
    assert entry["is_late"]


def test_an_interpreter_without_a_command_line_starts_quietly(run):
    Path("embedded").mkdir()
    Path("embedded/sitecustomize.py").write_text("import sys\nsys.orig_argv, sys.argv = [], ['']\n")
    assert run("PYTHONPATH=$PYTHONPATH:embedded python -c 'print(1)'", disable_hooks=["ld-preload"]) == "1\n"
