"""Which launches count as a line of a shell script, and so get a seed of their own."""

import sys

import pytest

from zrun.agent.launch.command import command_context
from zrun.cli.takeover_request import read_launch
from zrun.core.ipc.command_folder import Launch
from zrun.spec.job import JobSpec

TORCHRUN = Launch(["train.py"], sys.executable)
STAGE = Launch(["train.py"], sys.executable, is_single=True, is_stage=True)


def taken_over(folder, words, launch, **fields):
    (folder / "train.py").touch()
    return read_launch(launch, command_context(JobSpec("all", words, **fields), folder, {})).spec


@pytest.mark.parametrize(
    ("words", "launch", "is_shell_line"),
    [
        (["bash", "all.sh"], STAGE, True),
        (["bash", "all.sh"], TORCHRUN, True),
        (["bash", "-c", "torchrun train.py; torchrun train.py"], TORCHRUN, True),
        (["torchrun", "train.py"], TORCHRUN, False),
        (["uv", "run", "accelerate", "launch", "train.py"], TORCHRUN, False),
        (["fit.py"], TORCHRUN, False),
    ],
)
def test_only_a_launch_below_a_shell_is_its_line(tmp_path, monkeypatch, words, launch, is_shell_line):
    monkeypatch.chdir(tmp_path)
    assert taken_over(tmp_path, words, launch).is_shell_line == is_shell_line


@pytest.mark.parametrize(("fields", "chosen"), [({}, None), ({"rng_explicit": True}, "derived")])
def test_a_launch_inherits_the_commands_rng(tmp_path, monkeypatch, fields, chosen):
    monkeypatch.chdir(tmp_path)
    assert taken_over(tmp_path, ["bash", "all.sh"], TORCHRUN, **fields).chosen_rng == chosen
