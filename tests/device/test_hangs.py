"""Hangs on the test device: who is named, and that the job still ends with torchrun's weights."""

import json

import pytest
from tests.device.conftest import TRAIN

pytestmark = pytest.mark.system("g++")

# fault: (kind, rank, candidates, names a batch, proved)
VERDICTS = {
    "kernel": ("device-stuck", 1, [1], False, False),
    "link": ("stalled-in-collective", None, [0, 1], False, False),
    "mismatch": ("mismatched", None, [0, 1], False, True),
    "sleep": ("not-arrived", 1, [1], True, False),
    "stop": ("stopped", 1, [1], True, True),
}
DDP = "--barrier --mean-loss --fused --scaler --scalar-parameter"
FSDP = "--strategy fsdp"


@pytest.mark.parametrize(
    ("flags", "faults"),
    [
        (DDP, "kernel link mismatch"),
        (FSDP, "kernel"),
        pytest.param("--read-every 4", "kernel link mismatch sleep stop", marks=pytest.mark.long),
        pytest.param(FSDP, "kernel link mismatch sleep stop", marks=pytest.mark.long),
    ],
)
def test_verdicts_and_recovery(device_job, torchrun_weights, flags, faults):
    faults = faults.split()
    job = device_job(
        f"{TRAIN} {flags} --at 6 --spacing 5 --fault {' '.join(faults)}",
        extra="watchdog: {step: 3s, patience: 1s}\n",
    )
    assert job.run() == 0, job.story()

    details = [json.loads(path.read_text()) for path in sorted(job.run_dir.glob("incidents/*/incident.json"))]
    found = [(i["kind"], i["rank"], i["ranks"], bool(i["batch"]), i["provable"]) for i in details if not i["suspicion"]]
    assert found == [VERDICTS[fault] for fault in faults], job.story()
    assert "was disabled" not in job.output()
    assert job.weights() == torchrun_weights(f"{TRAIN} {flags}")
