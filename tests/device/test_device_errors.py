"""An asynchronous device error is traced to the batch that caused it."""

import pytest
from tests.device.conftest import TRAIN

pytestmark = pytest.mark.system("g++")


@pytest.mark.long
def test_an_assert_that_surfaces_steps_later_skips_the_right_batch(device_job):
    job = device_job(f"{TRAIN} --strategy fsdp --read-every 10 --steps 22 --fault {'assert ' * 9}", memory="off")
    assert job.run("--set", "data.max_quarantined=10") == 0, job.story()
    late, located = (incident for incident in job.verdict["incidents"] if not incident["suspicion"])
    first, last = late["step_range"]
    assert (late["code"], late["rank"]) == ("device-error", 1)
    assert 10 < first <= 15 <= last
    assert (late["batch"] is None) == (first < last)
    assert located["step_range"] == [15, 15]
    assert [batch.split("-")[1] for batch in job.verdict["quarantined"]] == ["s000015"]
