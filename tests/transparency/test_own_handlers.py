"""A script that zrun saves for still gets its signal, as under torchrun, and the same command then resumes exactly."""

import os
import re
import shutil
import signal
import subprocess

import pytest
from tests.e2e.conftest import until
from tests.transparency.sides import LIMIT_S, in_place

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

FRAMEWORK = pytest.mark.extended
HANDLED = {"handled-0", "handled-1"}


def interrupt(side, command, number, *, ranks_too=False):
    process = side.start(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    until("step 10", lambda: len([*side.folder.glob("ready-*")]) == 2, LIMIT_S)
    for file in side.folder.glob("pid-*") if ranks_too else ():
        os.kill(int(file.read_text()), number)
    process.send_signal(number)
    return process.communicate(timeout=LIMIT_S)[1].decode()


def left_by_handler(side):
    return {re.sub(r"checkpoint-\d+", "checkpoint", name[4:]) for name in side.files() if name.startswith("out/")}


def assert_resumes_exactly(sides, command, err):
    torchrun, zrun = sides
    assert (zrun.process.returncode, zrun.job.verdict["incidents"]) == (105, []), err
    saved = int(re.search(r"all ranks stopped after step (\d+) and saved it", zrun.job.verdict["reason"])[1])
    (zrun.folder / "weights").unlink(missing_ok=True)
    shutil.rmtree(torchrun.folder / "out", ignore_errors=True)
    for side in sides:
        code, _, err = side.run(command)
        assert code == 0, err.decode()
    assert (zrun.job.verdict["attempts"][-1]["resumed_step"], zrun.job.verdict["resume_risks"]) == (saved, [])
    assert zrun.files()["weights"] == torchrun.files()["weights"]


@pytest.mark.parametrize(
    ("kind", "ranks_too", "files"),
    [
        pytest.param("trainer", False, {"checkpoint/trainer_state.json"}, marks=FRAMEWORK),
        ("flag", False, HANDLED),
        ("nothing", False, HANDLED),
        ("default", True, HANDLED),
    ],
)
def test_the_handler_leaves_what_it_leaves_under_torchrun(sides, kind, ranks_too, files):
    torchrun, zrun = sides
    command = in_place(f"--nproc-per-node 2 handlers.py {kind}")
    interrupt(torchrun, command, signal.SIGTERM, ranks_too=ranks_too)
    err = interrupt(zrun, command, signal.SIGTERM, ranks_too=ranks_too)
    assert files <= left_by_handler(zrun) & left_by_handler(torchrun), err
    assert_resumes_exactly(sides, command, err)


@FRAMEWORK
def test_lightning_handles_a_sigterm_that_a_scheduler_sends_to_every_process(sides):
    """Under torchrun its handler starts a collective in the middle of a step, so what it leaves is a matter of luck."""
    command = in_place("--nproc-per-node 2 handlers.py lightning")
    err = interrupt(sides[1], command, signal.SIGTERM, ranks_too=True)
    assert left_by_handler(sides[1]) == {"SIGTERMException-0", "SIGTERMException-1"}, err
    assert_resumes_exactly(sides, command, err)


@FRAMEWORK
def test_lightning_saves_and_requeues(sides, tmp_path):
    scontrol, zrun = tmp_path / "bin" / "scontrol", sides[1]
    scontrol.parent.mkdir()
    scontrol.write_text('#!/bin/sh\necho "$@" >> out/scontrol\n')
    scontrol.chmod(0o755)
    for side in sides:
        side.job.env["PATH"] = f"{scontrol.parent}:{side.job.env['PATH']}"
    command = in_place("--nproc-per-node 2 --signals-to-handle SIGTERM,SIGINT,SIGUSR1 handlers.py requeue")
    err = interrupt(zrun, command, signal.SIGUSR1)
    assert left_by_handler(zrun) == {"hpc_ckpt_1.ckpt", "scontrol"}, err
    assert zrun.files()["out/scontrol"] == b"requeue 7\n"
    assert_resumes_exactly(sides, command, err)
