"""A Session without `run.report` meets a NaN, under torchrun and zrun. It continues test_after_fault.py's table."""

import pytest
from tests.transparency.sides import in_place


@pytest.mark.long
@pytest.mark.cold
@pytest.mark.parametrize("sample", ["nan", "finite"])
def test_the_job_ends_as_under_torchrun_and_zrun_reports_the_nan(sides, sample):
    bare, zrun = (side.run(in_place(f"unreported_loss.py {sample}")) for side in sides)
    assert zrun[:2] == bare[:2]
    assert (bare[0], b"nan" in bare[1]) == (0, sample == "nan")
    assert (b"nan at step 31" in zrun[2]) == (sample == "nan"), zrun[2].decode()
