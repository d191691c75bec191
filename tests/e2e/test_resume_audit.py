"""Unusual state resumes exactly, and what cannot resume is reported."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.e2e.conftest import ROOT

pytestmark = pytest.mark.extended
SCRIPT = Path(__file__).with_name("scripts") / "untidy.py"


@pytest.fixture(scope="module")
def torchrun_weights():
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", SCRIPT]
    return re.search(r"sha256=(\w{64})", subprocess.run(command, capture_output=True, text=True, check=True).stdout)[1]


@pytest.mark.parametrize(
    ("tier", "memory", "every"), [pytest.param("memory", "2 steps", 100, marks=pytest.mark.long), ("disk", "off", 5)]
)
def test_unusual_state_resumes_bit_for_bit(make_job, torchrun_weights, tier, memory, every):
    job = make_job(str(SCRIPT), memory=memory, every=every)
    assert job.run() == 0, job.story()
    resumed = re.search(r"attempt 2 resumed at step (\d+)( from memory)?", job.output())
    assert int(resumed[1]) > 3
    assert bool(resumed[2]) == (tier == "memory")
    assert job.weights() == torchrun_weights
    assert job.verdict["resume_risks"] == []
    assert "was disabled" not in job.output()


def test_each_risk_reaches_the_verdict_once(make_job, tmp_path):
    job = make_job(f"{shutil.copy(SCRIPT, tmp_path)} --risky", memory="off", every=5)
    assert job.run() == 0, job.story()
    codes = sorted(risk["code"] for risk in job.verdict["resume_risks"])
    assert codes == ["batch-differs", "code-changed", "data-differs-across-ranks", "state-not-saved"]


@pytest.mark.long
def test_strict_stops_an_edited_script_without_a_session_until_the_edit_is_allowed(make_job, tmp_path):
    script, ran = tmp_path / "plain.py", tmp_path / "ran"
    edited = f"open({str(ran)!r}, 'w').close()"
    script.write_text(f"import os, pathlib\npathlib.Path(__file__).write_text({edited!r})\nos.kill(os.getpid(), 9)\n")
    job = make_job(str(script), nproc=1)
    assert job.run("--set", "checkpoint.strict=true") != 0
    (risk,) = job.verdict["resume_risks"]
    assert risk["what"] == f"{script} was edited since the previous attempt"
    assert not ran.exists()
    assert job.zrun("resume", "--allow-changed", "code").returncode == 0, job.story()
    assert ran.exists()


@pytest.mark.long
@pytest.mark.parametrize(
    "example",
    [
        "convnet/convnet.py --width 4",
        "hybrid/train.py --hidden 16 --heads 2 --seq 16 --eval-windows 4 --strategy zero3",
    ],
)
def test_the_examples_have_no_risks(make_job, example):
    job = make_job(f"{ROOT}/examples/{example} --steps 9 --eval-every 4", every=4)
    assert job.run() == 0, job.story()
    assert job.verdict["resume_risks"] == []
    assert "was disabled" not in job.output()
