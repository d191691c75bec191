"""What happens if a limit denies a job the time that torchrun would give it."""

import pytest
from tests.transparency.sides import in_place

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def test_a_job_whose_last_save_is_cut_off_fails_and_is_not_repeated(sides):
    _, zrun = sides
    code, _, err = zrun.run(in_place("--nproc-per-node 2 --set watchdog.exit=3s waits.py 0 3600"))
    assert (code, zrun.job.verdict["attempt"]) == (100, 1), err
    assert zrun.job.verdict["incidents"][-1]["code"] == "save-cut-off"
    assert b"watchdog.exit" in err
