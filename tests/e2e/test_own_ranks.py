"""A process that the script starts is a rank once it joins a process group. The bare command is the reference."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from tests.e2e import test_takeover
from tests.e2e.conftest import ZRUN

from zrun.core.host import procfs

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(600)]
folder = test_takeover.folder

SCRIPT = Path(__file__).parent / "scripts" / "own_ranks.py"


@pytest.fixture(scope="module")
def bare_weights(tmp_path_factory):
    place = tmp_path_factory.mktemp("bare")
    subprocess.run([sys.executable, SCRIPT, "fork:2:"], cwd=place, check=True)
    return weights(place)


def weights(place, group=1):
    return torch.load(place / f"group-{group}.pt")["model"]["module.weight"].tolist()


def start(folder, groups, form="command", options=()):
    folder.write("train.py", SCRIPT.read_text())
    if form == "job-file":
        folder.write("job.yaml", f"name: own\nrun: train.py {groups}\nnproc_per_node: 1\n")
        return folder.type("launch", "job.yaml")
    if form == "shell":
        folder.write("run.sh", f"python train.py {groups}\nexit $?\n")
        return folder.type("bash", "run.sh")
    return folder.type(*options, "python", "train.py", *groups.split())


def held_pid(folder, group=1):
    path = folder.folder / f"group-{group}.pid"
    folder.until("the worker holds", path.exists, 120)
    return int(path.read_text())


def ask(folder, *words):
    return subprocess.check_output([*ZRUN, *words], cwd=folder.folder, env=folder.env, text=True)


def verdict(folder):
    (path,) = folder.folder.glob("runs/*/verdict.json")
    return json.loads(path.read_text())


def line_of(code):
    numbers = (number for number, line in enumerate(SCRIPT.read_text().splitlines(), 1) if code in line)
    return f"train.py:{next(numbers)}"


@pytest.mark.parametrize(
    ("how", "form"),
    [("fork", "command"), ("torch", "job-file"), ("parent", "command"), ("subprocess", "job-file"), ("fork", "shell")],
)
def test_a_killed_rank_is_a_fault_and_the_script_resumes(folder, bare_weights, how, form):
    start(folder, f"{how}:2:hold", form)
    pid = held_pid(folder)
    stacks = ask(folder, "stacks")
    assert "in disturb" in stacks
    assert "in backward" in stacks
    os.kill(pid, signal.SIGKILL)
    assert folder.finish() == 0
    output = folder.output()
    assert "rank 1: killed by SIGKILL" in output
    assert "zrun: warning" not in output
    assert "resume risk" not in output
    assert "--capture-loop" not in output
    assert [attempt["resumed_step"] for attempt in verdict(folder)["attempts"]][1:] == [20]
    assert weights(folder.folder) == bare_weights
    assert "rank 1 of group-1 is done" in ask(folder, "logs", "--rank", "1")


@pytest.mark.parametrize("groups", ["fork:3: fork:2:mismatch", "parent:3: parent:2:mismatch"], ids=["fork", "parent"])
def test_a_deadlock_in_a_later_group_names_both_lines(folder, groups):
    start(folder, groups, options=("--max-restarts", "0"))
    assert folder.finish() != 0
    assert line_of("dist.barrier()") in folder.output()
    assert line_of(".backward()") in folder.output()


def test_a_sweep_may_end_its_workers_and_ignore_their_errors(folder, bare_weights):
    start(folder, "fork:2:terminate fork:1:dismiss fork:3:raise fork:2:")
    assert folder.finish() == 0
    output = folder.output()
    for number, statuses in enumerate(([-15, -15], [-9], [1, 1, 1], [0, 0]), 1):
        assert f"group-{number} ended with {statuses}" in output
    assert f"rank 2 raised ValueError at {line_of('a bad trial')}, and the script" in output
    assert verdict(folder)["incidents"] == []
    assert weights(folder.folder, 4) == bare_weights


def test_an_idle_group_is_no_hang(folder):
    start(folder, "fork:2:idle", options=("--set", "watchdog.collective=3s", "--set", "watchdog.patience=1s"))
    held_pid(folder)
    with pytest.raises(subprocess.TimeoutExpired):
        folder.launches[-1].wait(10)
    folder.write("group-1.release", "")
    assert folder.finish() == 0
    assert "ended with [0, 0]" in folder.output()
    assert verdict(folder)["incidents"] == []


def test_the_error_that_fails_the_script_is_that_of_its_rank(folder):
    start(folder, "torch:2:raise", options=("--max-restarts", "0"))
    assert folder.finish() != 0
    assert "rank 1: ValueError" in folder.output()


@pytest.mark.parametrize(("whom", "status"), [("ctrl-c", -signal.SIGINT), ("zrun", 105), ("all", 105)])
def test_a_signal_ends_the_ranks_without_a_restart(folder, whom, status):
    command = start(folder, "fork:2:hold")
    script = procfs.read_stat(held_pid(folder)).ppid
    for pid in [*procfs.children(script), script] if whom == "all" else []:
        os.kill(pid, signal.SIGTERM)
    command.send_signal(signal.SIGINT if whom == "ctrl-c" else signal.SIGTERM)
    assert folder.finish() == status
    assert len(verdict(folder)["attempts"]) == 1
    assert verdict(folder)["script_checkpoint"]["step"] == 20
