"""A script that zrun does not save for gets the same signal as under torchrun, and the time to save."""

import signal
import subprocess

import pytest
from tests.e2e.conftest import until
from tests.transparency.conftest import LIMIT_S

LISTED = "--signals-to-handle SIGTERM,SIGINT,SIGUSR1,SIGHUP"


@pytest.mark.parametrize(
    ("options", "number", "code"),
    [
        ("", signal.SIGINT, 130),
        pytest.param(LISTED, signal.SIGUSR1, 105, marks=pytest.mark.long),
        pytest.param(LISTED, signal.SIGHUP, 105, marks=pytest.mark.long),
    ],
)
def test_the_script_and_its_children_get_the_signal(launchers, options, number, code):
    for launcher in launchers:
        process = launcher.start(f"--nproc-per-node 2 {options} ../interrupted.py", stderr=subprocess.PIPE)
        until("both ranks run", lambda folder=launcher.folder: len([*folder.glob("ready-*")]) == 2, LIMIT_S)
        process.send_signal(number)
        _, err = process.communicate(timeout=LIMIT_S)
    torchrun, zrun = launchers
    assert zrun.files() == torchrun.files()
    assert zrun.files()["saved"] == zrun.files()["child-1"] == number.name.encode()
    assert (process.returncode, zrun.job.verdict["incidents"]) == (code, [])
    assert f"sending {number.name} to the script".encode() in err
    assert b"after a save" not in err
