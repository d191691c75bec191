"""Undisturbed training on the test device gives torchrun's weights."""

import pytest
from tests.device.conftest import TRAIN

pytestmark = pytest.mark.system("g++")


@pytest.mark.parametrize("flags", ["--barrier --mean-loss --fused --scaler --scalar-parameter", "--strategy fsdp"])
def test_weights_equal_those_of_torchrun(device_job, torchrun_weights, flags):
    job = device_job(f"{TRAIN} {flags}")
    assert job.run() == 0, job.story()
    assert job.verdict["incidents"] == []
    assert "was disabled" not in job.output()
    assert job.weights() == torchrun_weights(f"{TRAIN} {flags}")
