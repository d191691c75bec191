"""The environment in which the sharded example runs."""

import os

import pytest
from tests.e2e.conftest import ROOT


@pytest.fixture
def env(slurm, null_gpu_env, tmp_path):
    inherited = {name: value for name, value in slurm.env.items() if not name.startswith("ZRUN_")}
    inherited["PATH"] = f"{ROOT / 'tests/null_gpu/bin'}{os.pathsep}{inherited['PATH']}"
    folders = {"XDG_STATE_HOME": str(tmp_path / "state"), "HF_HOME": str(tmp_path / "huggingface")}
    return inherited | null_gpu_env(compute=True) | folders | {"HF_HUB_OFFLINE": "1"}
