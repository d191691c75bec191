"""On a GPU, a read costs only the time for which the device stands idle."""

import json
import subprocess
import sys

import pytest
from tests.null_gpu.conftest import SCRIPTS


@pytest.mark.long
@pytest.mark.parametrize(("read_s", "kernel_s", "share"), [(0.1, 0.2, 0.0), (0.2, 0.1, 0.5)])
def test_only_the_idle_part_of_a_read_counts_and_measuring_adds_no_wait_or_context(
    null_gpu_job, read_s, kernel_s, share
):
    arguments = [str(SCRIPTS / "reads.py"), str(read_s), str(kernel_s)]
    job = null_gpu_job(" ".join(arguments), nproc=1)
    assert job.run() == 0, job.story()
    assert job.verdict["time"]["data"] == pytest.approx(share, abs=0.1)
    assert job.verdict["time"]["unknown"] == 0
    under_zrun = json.loads((job.folder / "seen.json").read_text())
    subprocess.run([sys.executable, *arguments], cwd=job.folder, env=job.env, check=True)
    expected = json.loads((job.folder / "seen.json").read_text())
    expected["extra_syncs"][0] += 2  # the sample of the initial weights: its positions go up, and its values come down
    assert under_zrun == expected
