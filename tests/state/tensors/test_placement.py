"""Every tensor returns to the kind of device that it was saved from."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.null_gpu import build

pytestmark = [pytest.mark.system("g++"), pytest.mark.long, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    folder = tmp_path_factory.mktemp("placement")
    command = [sys.executable, Path(__file__).with_name("placement_program.py")]
    variables = os.environ | build.computing_variables() | {"NULL_GPU_DIR": str(folder)}
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def devices(result):
    return {kind: tuple(device for device, _ in tensors) for kind, tensors in result["loaded"].items()}


def test_each_kind_of_state_returns_to_its_device(results):
    assert results["same"]["loaded"] == results["same"]["saved"]
    assert set(devices(results["same"]).values()) == {("cuda", "cpu")}


def test_state_follows_a_model_that_is_now_on_another_device(results):
    assert set(devices(results["to-host"]).values()) == {("cpu", "cpu")}
    assert devices(results["to-gpu"])["per-parameter"] == ("cuda", "cuda")


def test_a_state_without_the_record_loads_as_it_did(results):
    loaded = devices(results["released"])
    assert loaded["per-parameter"] == ("cuda", "cpu")
    assert loaded["group"] == loaded["extra"] == ("cpu", "cpu")
    assert loaded["buffer"] == loaded["non-persistent buffer"] == ("cuda", "cuda")
