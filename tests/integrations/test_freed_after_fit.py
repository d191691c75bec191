"""A script that trains several models with Lightning gets the memory of each one back."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.long, pytest.mark.extended]
SCRIPT = Path(__file__).with_name("scripts") / "freed_after_fit.py"


def test_zrun_keeps_no_model_alive_after_fit(tmp_path):
    command = [Path(sys.executable).with_name("zrun"), "--max-restarts", "0", sys.executable, SCRIPT]
    variables = os.environ | {"XDG_STATE_HOME": str(tmp_path / "state")}
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "at step 8" in done.stderr
