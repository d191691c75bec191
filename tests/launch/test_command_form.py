"""What follows `zrun` runs once per rank, once as a watched rank, or once as an ordinary child."""

import os
import sys

import pytest

from zrun.cli.main import _starts_job, main
from zrun.launch.command_form import Form, choose_form, explain_refusal
from zrun.spec.load import load_job


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    (tmp_path / "bin").mkdir()
    python = f"#!{sys.executable}\n"
    files = {"train.py": "", "train": python, "bin/swift": python, "all.sh": "torchrun t.py", "tool.sh": "swift sft"}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)


@pytest.mark.parametrize(
    ("command", "bare", "after_run"),
    [
        ("train.py --lr 1", Form.RANKS, Form.RANKS),
        ("./train", Form.RANKS, Form.RANKS),
        ("python train.py", Form.COMMAND, Form.RANKS),
        ("A=1 python -m package.train", Form.COMMAND, Form.RANKS),
        ("swift sft", Form.COMMAND, Form.COMMAND),
        ("bash tool.sh", Form.COMMAND, Form.COMMAND),
        ("bash all.sh", Form.LAUNCHER, Form.LAUNCHER),
        ("./all.sh", Form.LAUNCHER, Form.LAUNCHER),
        ("accelerate launch train.py", Form.LAUNCHER, Form.RANKS),
        ("uv run deepspeed train.py", Form.LAUNCHER, Form.RANKS),
        ("uv run not/yet/installed/torchrun train.py", Form.LAUNCHER, Form.RANKS),
        ("python -m torch.distributed.run train.py", Form.LAUNCHER, Form.RANKS),
        ("python -c pass", Form.LAUNCHER, Form.RANKS),
    ],
)
def test_the_form_of_a_command(command, bare, after_run):
    forms = [choose_form({"fresh": "1"}, command.split(), os.environ, says_run=says) for says in (False, True)]
    assert forms == [bare, after_run]
    assert choose_form({"nproc-per-node": "2"}, command.split(), os.environ, says_run=False) is Form.RANKS


@pytest.mark.parametrize(
    ("command", "advice", "working"),
    [
        ("uv run --with six train.py", "`uv add`, and leave out --with", "uv run train.py"),
        ("uv run inline.py", "`uv run python inline.py`", "uv run python inline.py"),
        ("uv -q run train.py", "`uv run -q train.py`", "uv run -q train.py"),
        ("uv --project run run train.py", "put them after it", "uv run --project run train.py"),
        ("uv --directory . run train.py", "leave out --directory", "uv run train.py"),
        ("A=1 uv -q run --with=six train.py", "leave out --with", "A=1 uv run -q train.py"),
    ],
)
def test_a_refused_form_of_uv_still_runs_and_names_one_that_becomes_a_job(tmp_path, command, advice, working):
    (tmp_path / "inline.py").write_text("# /// script\n# dependencies = []\n# ///\n")
    assert choose_form({}, command.split(), os.environ, says_run=False) is Form.LAUNCHER
    assert advice in explain_refusal(command.split(), os.environ)
    assert choose_form({}, working.split(), os.environ, says_run=False) is Form.COMMAND


@pytest.mark.parametrize("command", ["bash all.sh", "uv run torchrun train.py", "uv -q tool run ruff", "uv", "uv run"])
def test_other_commands_have_no_refusal(command):
    assert explain_refusal(command.split(), os.environ) == ""


def test_a_program_runs_unless_it_looks_like_a_mistyped_command():
    assert [word for word in ("swift", "bash", "statsu", "stat", "status") if _starts_job(word)] == ["swift", "bash"]


@pytest.mark.parametrize(("command", "once"), [("swift sft", True), ("bash all.sh", True), ("python train.py", False)])
def test_init_lets_a_tool_run_once_per_node(tmp_path, command, once):
    assert main(["init", *command.split()]) == 0
    job = load_job(tmp_path / "job.yaml")
    assert (job.once_per_node, job.nproc_per_node) == (once, 1 if once else "auto")


def test_python_is_the_one_on_the_path(tmp_path, capsys):
    (tmp_path / "bin/python").write_text(f'#!/bin/sh\nexec {sys.executable} "$@"')
    (tmp_path / "bin/python").chmod(0o755)
    assert main(["--dry-run", "python", "train.py"]) == 0
    assert f"python: {tmp_path}/bin/python" in capsys.readouterr().out


def test_once_per_node_leaves_a_launcher_in_the_command(tmp_path):
    (tmp_path / "job.yaml").write_text("name: a\nnodes: 2\nonce_per_node: true\nrun: deepspeed --num_gpus 4 train.py")
    job = load_job(tmp_path / "job.yaml")
    assert (job.run[1:], job.nproc_per_node, job.nodes_max) == (["--num_gpus", "4", "train.py"], 1, 2)


@pytest.mark.extended
def test_init_keeps_accelerates_processes_on_a_machine_without_gpus(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hub"))
    assert main(["init", "accelerate", "launch", "--num_processes", "8", "train.py"]) == 0
    assert load_job(tmp_path / "job.yaml").nproc_per_node == 8
