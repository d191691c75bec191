"""A restarted rank has verified its snapshot before its loop begins, and the job resumes bit for bit."""

import json

import pytest
from tests.e2e.conftest import SCRIPTS

PREFETCHED = SCRIPTS / "prefetched.py"


def assert_only_copied(job, ranks=(0, 1)):
    """A killed rank's small tensors may come from its page, which is not prefetched."""
    for rank in ranks:
        (line,) = [line["msg"] for line in job.log_lines(2, rank) if line["msg"].startswith("restore {")]
        found = json.loads(line.removeprefix("restore "))
        assert found["copied"] > 0, found
        assert [what for what in found["verified"] if ".page" not in what] == []


@pytest.mark.parametrize(("strategy", "step"), [("fsdp", 10), pytest.param("ddp", 12, marks=pytest.mark.long)])
def test_a_restore_from_this_node_only_copies(make_job, weights_of, strategy, step):
    script = f"{SCRIPTS / 'keeps.py'} {strategy} 30"
    job = make_job(f"{PREFETCHED} {script} kill:1:13:forward", every=1000, memory="5 steps")
    assert job.run() == 0, job.story()
    resumed = job.verdict["attempts"][1]["resumed_from"]
    assert (resumed["tier"], resumed["step"]) == ("memory", step), job.story()
    assert_only_copied(job)
    assert job.weights() == weights_of(script)
