"""The fine-tuning example, with the real pretrained model, against plain torchrun."""

import os
import re
import shlex
import shutil
import sys

import pytest
from tests.e2e.conftest import ROOT
from tests.forking import starts

RUN = [str(ROOT / "examples" / "finetune" / "finetune.py"), "--steps", "8", "--batch", "2", "--seq", "32"]


@pytest.mark.extended
def test_distilgpt2_survives_a_kill_and_a_hang_with_the_weights_of_torchrun(make_job):
    job = make_job(shlex.join(RUN), every=4)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    with starts.forked():
        done = starts.run([*torchrun, *RUN], cwd=job.folder, env=os.environ | {"OMP_NUM_THREADS": "1"})
    assert done.returncode == 0, done.stderr
    reference = done.stdout
    before, after = map(float, re.findall(r"held-out loss ([\d.]+)", reference))
    assert after < before < 7  # random weights would give 10.8

    job.change("run: ", f"run: {ROOT / 'tests/e2e/scripts/kill_then_hang.py'} 3 7 ")
    job.change("memory_every: auto", "memory_every: 2 steps")
    assert job.run("--set", "watchdog.patience=10s", timeout=250) == 0, job.story()
    faults = [(one["class"], one["rank"]) for one in job.verdict["incidents"] if one["step"] in (3, 7)]
    assert ("crash", 1) in faults
    assert ("hang", 1) in faults
    assert len(job.verdict["attempts"]) == 3
    resumes = [(one["resumed_from"]["tier"], one["resumed_from"]["step"]) for one in job.verdict["attempts"][1:]]
    # The kill may interrupt the background sealing of step 2's snapshot, which leaves that of step 1.
    assert resumes in ([("memory", 1), ("memory", 6)], [("memory", 2), ("memory", 6)]), job.story()
    assert f"weights sha256={job.weights()}" in reference
    assert job.verdict["resume_risks"] == []
    shutil.rmtree(job.run_dir / "checkpoints")  # gigabytes
