"""What zrun does with the ranks' output where torchrun would fail, and its own console."""

import json
import signal
import subprocess
from pathlib import Path

import pytest
from tests.e2e.conftest import until
from tests.transparency.sides import LIMIT_S, in_place


@pytest.fixture
def zrun(sides):
    return sides[1]


def test_the_job_and_its_log_files_outlive_a_closed_terminal(zrun):
    zrun.start_on_terminal(in_place("--redirects 2 --log-dir logs talks.py wait"))
    zrun.read_screen(b"not UTF-8")
    zrun.close_terminal()
    assert zrun.process.wait(LIMIT_S) == 101
    (zrun.root / "go").touch()
    assert zrun.job.zrun("wait", timeout=LIMIT_S).returncode == 0
    assert (zrun.folder / "finished-0").read_text() == "0"
    (log,) = zrun.folder.glob("logs/*/attempt_0/0/stderr.log")
    until("the log file is complete", lambda: log.read_text().count("y" * 999) == 2000)


def test_a_reader_that_stalls_and_a_suspended_command_neither_stop_the_job_nor_lose_output(zrun):
    process = zrun.start(in_place("talks.py wait"), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    assert process.stdout.readline() == b"loss of 0\n"
    process.send_signal(signal.SIGSTOP)
    (zrun.root / "go").touch()
    until("the script has finished", (zrun.folder / "finished-0").exists)
    process.send_signal(signal.SIGCONT)
    with process.stdout:
        assert process.stdout.read().count(b"x" * 999 + b"\n") == 2000
    assert process.wait(LIMIT_S) == 0


def test_output_that_cannot_be_written_is_reported_and_fails_the_command_but_not_the_script(zrun):
    with Path("/dev/full").open("wb") as full:
        process = zrun.start(in_place("talks.py"), stdout=full, stderr=subprocess.PIPE)
    _, err = process.communicate(timeout=LIMIT_S)
    assert (process.returncode, zrun.job.verdict["state"]) == (1, "SUCCEEDED")
    assert b"cannot write stdout: No space left" in err


def test_after_a_stop_a_background_process_may_end_by_itself_and_is_otherwise_named(zrun):
    (zrun.folder / "background.py").write_text(
        "import os, signal, subprocess, sys, time\n"
        "reading, _ = os.pipe()\n"
        "subprocess.Popen('cat; touch uploaded', shell=True, stdin=reading, start_new_session=True)\n"
        "subprocess.Popen(['sleep', '500'])\n"
        "signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))\n"
        "open('ready', 'w').close()\n"
        "time.sleep(600)\n"
    )
    zrun.start(in_place("background.py"))
    zrun.wait_for("ready")
    zrun.job.zrun("stop")
    zrun.finish()
    err = zrun.stream("stderr")
    assert (zrun.job.verdict["state"], (zrun.folder / "uploaded").exists()) == ("STOPPED", True), err
    (warning,) = [line for line in err.decode().splitlines() if line.startswith("zrun: warning: killed")]
    assert "sleep 500" in warning
    assert "uploaded" not in warning


def test_a_failure_leaves_its_error_file_in_the_log_directory(zrun):
    code, out, err = zrun.run(in_place("--rank-prefix --max-restarts 0 talks.py"))
    assert (code, b"[rank 0] warning of 0\n" in out) == (0, True), err
    code, out, err = zrun.run(in_place("--log-dir logs --max-restarts 0 talks.py fail"))
    assert code == 100
    assert b"\nValueError: bad batch\n" in err
    (file,) = zrun.folder.glob("logs/*/attempt_0/0/error.json")
    assert json.loads(file.read_text())["message"]["message"] == "ValueError: bad batch"
