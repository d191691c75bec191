"""What the verdict says about common mistakes in an unedited loop."""

import re

import pytest
from tests.e2e.conftest import SCRIPTS


@pytest.mark.parametrize(
    ("mistake", "expected"),
    [
        ("lone-barrier", r"saved +step 8, by the script in \S+/step-8.pt"),
        ("exit", r"why +rank 1 exited under `if not math.isfinite\(loss.item\(\)\)` \(\S*mistakes.py:26\)"),
        ("uneven", "the loaders differ in length: 12 batches on rank 0; 14 batches on rank 1"),
    ],
    ids=["lone-barrier", "exit", "uneven"],
)
def test_the_verdict_says_what_happened(make_job, mistake, expected):
    job = make_job(f"{SCRIPTS / 'unedited/mistakes.py'} {mistake}", restart="policy: never")
    job.run()
    assert re.search(expected, job.output().rpartition(" FAILED: ")[2]), job.story()
