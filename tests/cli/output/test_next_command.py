"""A command's first line says whether it may resume, and its verdict has the whole command that continues the job."""

import json
import os
import re
import shlex
import sys
from pathlib import Path

import pytest

from zrun.cli.commands.running import torchrun_form
from zrun.cli.launcher.ending import print_verdict
from zrun.cli.main import main
from zrun.cli.output.display import Display
from zrun.client.lookup import Target
from zrun.core.resume_advice import repeat_command
from zrun.decisions.views.decoding import decode_status
from zrun.launch.choice.records import RunChoice
from zrun.launch.same_command import Command
from zrun.launch.start import embedded
from zrun.spec.job import JobSpec, Torchrun, spec_to_dict

JOB = "train-0000aa"
STOPPED = repeat_command(JOB, 1)


@pytest.fixture
def spec_of(tmp_path, monkeypatch):
    """Return the job that a command line would start."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)  # a `python` that has torch
    Path("train.py").touch()
    started = []
    monkeypatch.setattr(torchrun_form, "start", lambda request, *_: started.append(request.spec) or 0)

    def spec_of(command):
        assert main(shlex.split(command)[1:]) == 0
        return started.pop()

    return spec_of


@pytest.fixture
def next_line(spec_of, make_run, capsys):
    def next_line(command, hint):
        folder = make_run(JOB, state="STOPPED")
        folder.spec_json.write_text(json.dumps(spec_to_dict(spec_of(command))))
        verdict = decode_status({"job": JOB, "state": "STOPPED", "hint": hint})
        print_verdict(Target(JOB, "train", folder), verdict, Display())
        return capsys.readouterr().err.partition("  next      ")[2].strip()

    return next_line


@pytest.mark.parametrize(
    ("command", "hint", "continuation"),
    [
        ("zrun --nproc_per_node=2 train.py --lr 1", STOPPED, f"zrun --resume={JOB} --nproc-per-node 2 train.py --lr 1"),
        ("zrun --fresh python train.py 'a b'", STOPPED, f"zrun --resume={JOB} python train.py 'a b'"),
        ("zrun run --resume --standalone train.py", STOPPED, f"zrun run --resume={JOB} --standalone train.py"),
        ("zrun --fresh train.py --fresh", repeat_command(None, 1, ", without --fresh"), "zrun train.py --fresh"),
        (
            "zrun train.py",
            repeat_command(JOB, 1, " --allow-changed lr"),
            f"zrun --resume={JOB} --allow-changed lr train.py",
        ),
        ("zrun train.py" + " --long 1" * 150, STOPPED, f"zrun --resume={JOB} train.py" + " --long 1" * 150),
    ],
    ids=lambda value: value[:40],
)
def test_the_verdict_has_the_command_on_one_line(next_line, spec_of, command, hint, continuation):
    (printed,) = re.findall(r"`(zrun .*)`", next_line(command, hint))
    assert printed == continuation
    assert spec_of(printed).run == spec_of(command).run


@pytest.mark.parametrize("command", ["zrun train.py --api-key=0123456789abcdef", "zrun --set env.A=b train.py"])
def test_a_command_that_may_hold_a_secret_is_not_printed(next_line, command):
    assert next_line(command, STOPPED) == STOPPED


def test_nor_is_one_that_slurm_runs_or_that_differs_between_nodes(next_line, monkeypatch):
    assert next_line("zrun train.py", repeat_command(JOB, 2)) == repeat_command(JOB, 2)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    assert torchrun_form.describe_typed([], ["train.py"], says_run=False) == ""


@pytest.mark.parametrize(
    ("state", "fresh", "new"), [("STOPPED", False, False), ("STOPPED", True, True), ("SUCCEEDED", False, True)]
)
def test_a_job_that_holds_a_command_is_no_new_run_if_a_launch_may_resume(make_run, state, fresh, new):
    earlier = make_run("train-ranks-0000aa", state=state)
    spec = JobSpec("train-ranks", ["train.py"], torchrun=Torchrun(taken_over=True))
    earlier.spec_json.write_text(json.dumps(spec_to_dict(spec)))
    spec = JobSpec("train", ["train.py"], once_per_node=True)
    said = embedded._describe_start(spec, Command(earlier.root.parent, spec, fresh=fresh), RunChoice(None, ""))
    assert (said == "a new run") is new


def test_a_long_command_that_needs_no_change_is_not_repeated(next_line):
    assert next_line("zrun train.py" + " --long 1" * 150, repeat_command(None, 1)) == "run the same command to resume"


@pytest.mark.parametrize(("resume", "is_advised"), [([], True), ([("resume", "")], False)])
def test_the_advice_repeats_allowed_code_only_for_a_job_that_was_launched_so(resume, is_advised):
    typed = torchrun_form.describe_typed([*resume, ("allow-changed", "code")], ["train.py"], says_run=False)
    assert ("--allow-changed code" in typed) == is_advised
