"""A training that has ended is freed under zrun as it is under torchrun, also after an exception."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parent / "scripts" / "freed.py"
INTEGRATIONS = "plain trainer trainer_callback lightning lightning_callback accelerate deepspeed"


@pytest.mark.long
@pytest.mark.parametrize("cases", [INTEGRATIONS, "session:end", "session:exception"])
def test_nothing_stays_in_memory_that_torchrun_frees(make_job, tmp_path, cases):
    arguments = ["--standalone", "--nproc-per-node=2", str(SCRIPT), *cases.split()]
    (reference := tmp_path / "torchrun").mkdir()
    command = [sys.executable, "-m", "torch.distributed.run", *arguments]
    subprocess.run(command, cwd=reference, env=os.environ | {"OMP_NUM_THREADS": "1"}, check=True)
    job = make_job(str(SCRIPT))
    assert (done := job.zrun(*arguments, timeout=200)).returncode == 0, done.stderr
    assert (job.verdict["incidents"], "zrun: warning" in done.stderr) == ([], False), done.stderr
    for rank in (0, 1):
        alive, expected = (json.loads((one / f"alive.{rank}").read_text()) for one in (job.folder, reference))
        assert alive == expected
        assert [case for case, left in alive.items() if left["collected"]] == []
