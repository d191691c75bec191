"""Optimizer state returns to the right device, and the audit never waits for the device."""

import json

import pytest
from tests.device.conftest import SCRIPTS

pytestmark = pytest.mark.system("g++")


def test_resume_with_a_scalar_parameter_and_a_batch_read_ahead(run_on_device):
    assert json.loads(run_on_device(SCRIPTS / "restore_and_audit.py").splitlines()[-1]) == {
        "on_host": [["step"], ["step", "offloaded"]],
        "messages": [
            "average changes during training but was not passed to Session, so a resume resets it",
            "the batch passed to the model in step 21 differs from the previous attempt",
        ],
        "host_ran_ahead": True,
    }


def test_the_tensors_of_run_state_return_to_their_devices(run_on_device):
    found = json.loads(run_on_device(SCRIPTS / "run_state_tensors.py").splitlines()[-1])
    assert found == [{"host": [False, 2], "device": [True, 2.0]}] * 4
