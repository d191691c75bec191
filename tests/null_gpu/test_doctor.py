"""`zrun doctor --gpu` on torch's real CUDA code, and the settings that it names."""

import getpass
import json
import os
import re
import socket
import subprocess
import sys

import pytest
from tests.null_gpu.conftest import SCRIPTS

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]


@pytest.mark.disables_hooks  # snapshot-overlap, because the null GPU computes no checksums
def test_every_check_runs_and_the_faulty_arithmetic_is_found(null_gpu_env, tmp_path):
    env = os.environ | null_gpu_env() | {"TMPDIR": str(tmp_path), "NULL_GPU_MAX_PIN_BYTES": "4096"}
    command = [sys.executable, "-m", "zrun.cli.main", "doctor", "--gpu", "--json"]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 1, done.stderr
    result = json.loads(done.stdout)
    found = {one["subject"]: one for one in result["findings"]}
    assert "a matrix product" in found["node-check"]["text"], "the null GPU computes nothing"
    passed = ("weights", "kill", "hang", "resume", "contexts")
    assert {found[name]["weight"] for name in passed} == {"ok"}, result["report"]
    assert "did not stay on" in found["overlap"]["text"], "its checksums are wrong"
    assert "refused to pin" in found["pinning"]["text"]
    assert "disable_hooks=pinning" in found["pinning"]["way_out"]
    assert "2 x Null H100" in result["report"]
    assert result["logs"].startswith(str(tmp_path))


@pytest.mark.disables_hooks  # snapshot-overlap, because the null GPU computes no checksums
def test_one_gpu_is_checked_from_a_notebook_cell_and_the_report_names_nothing_private(null_gpu_env, tmp_path):
    """A cell's `!` runs a shell on a terminal that nobody types on, with the kernel's variables."""
    token = "a-value-that-is-private"
    own = {"TMPDIR": str(tmp_path), "NULL_GPU_COUNT": "1", "MPLBACKEND": "module://matplotlib_inline.backend_inline"}
    command = f"{sys.executable} -m zrun.cli.main doctor --gpu --set env.ACCOUNT={token}"
    in_terminal = "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(['sh', '-c', sys.argv[1]])))"
    done = subprocess.run(
        [sys.executable, "-c", in_terminal, command],
        cwd=tmp_path,
        env=os.environ | null_gpu_env() | own,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1, done.stdout  # the null GPU's arithmetic fails the node check
    report = (tmp_path / "zrun-gpu-report.txt").read_text()
    assert report in done.stdout
    assert "1 x Null H100" in report
    assert "exit: a killed process exits in" in report
    assert "note    peers: not tested" in report
    assert all(f"ok      {name}:" in report for name in ("weights", "kill", "hang", "resume", "contexts")), report
    private = {token, getpass.getuser(), socket.gethostname(), str(tmp_path), sys.prefix}
    assert [text for text in private if re.search(rf"(?<!\w){re.escape(text)}\b", report)] == []


@pytest.mark.parametrize(
    ("disabled", "expected"),
    [
        ("[]", {"pins", "aborts", "records", "monitors", "times"}),
        ("[pinning, communicator-abort, device-monitor, device-waits]", {"records"}),
        ("gpu", set()),
    ],
)
def test_the_settings_switch_off_what_they_say(null_gpu_job, tmp_path, disabled, expected):
    log = tmp_path / "calls.log"
    job = null_gpu_job(SCRIPTS / "switches.py", extra=f"disable_hooks: {disabled}\n", env={"NULL_GPU_LOG": str(log)})
    assert job.run() == 0, job.story()
    seen = {name for name, happened in json.loads((job.folder / "seen.json").read_text()).items() if happened}
    seen |= {name for name, call in (("pins", "HostRegister"), ("aborts", "CommAbort")) if call in log.read_text()}
    assert seen == expected
