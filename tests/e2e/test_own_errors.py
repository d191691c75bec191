"""A job that an error of zrun's ends: its verdict says so, and its advice works."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from tests.e2e.conftest import ZRUN

pytestmark = [pytest.mark.e2e, pytest.mark.disables_hooks]

SCRIPTS = Path(__file__).parents[1] / "transparency" / "scripts"
# The wrapper of a loader's reads serves several features, and so has no guard.
COMMAND = ["torchrun", "--standalone", "--nproc-per-node=2", "defective.py", "zrun.watch.steps.reads", "PassRecord"]


def test_the_verdict_names_zrun_its_frames_and_a_switch_with_which_the_job_succeeds(tmp_path):
    for name in ("defective.py", "loop.py", "probe.py"):
        shutil.copy(SCRIPTS / name, tmp_path)
    variables = os.environ | {"XDG_STATE_HOME": str(tmp_path / "state"), "OMP_NUM_THREADS": "1"}
    variables["SIDE_ROOT"] = str(tmp_path)  # for probe.py
    (tmp_path / "facts").mkdir()

    def run(*options):
        command = [*ZRUN, *options, *COMMAND]
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)

    failed = run()
    verdict = " ".join(failed.stderr.rpartition(" FAILED: ")[2].split())
    print(failed.stderr)
    assert failed.returncode != 0
    assert "had an error in zrun's own code: TypeError" in verdict
    assert re.search(r"zrun/watch/steps/reads\.py:\d+ in _begin_pass", verdict)
    assert "fix the error" not in verdict

    switch = re.search(r"`--set (\S+)`", verdict)[1]
    repaired = run("--set", switch)
    assert repaired.returncode == 0, repaired.stderr
    assert (tmp_path / "model.pt").exists()
