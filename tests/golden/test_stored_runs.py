"""Every stored run shows the facts that each release since 0.10.0 shows of it, and resumes as it would there."""

import pytest
from tests.golden import shown
from tests.support.golden.releases import GOLDEN, without_new_fields

RECORDS = [shown.read(path.parent) for path in GOLDEN.glob(f"*/{shown.FILE}")]


@pytest.mark.parametrize("archive", shown.ARCHIVES, ids=shown.name_of)
def test_a_run_is_shown_and_resumed_as_before(archive):
    name = shown.name_of(archive)
    records = [record[name] for record in RECORDS if name in record]
    assert records
    today = shown.collect(archive)
    for then in records:
        assert without_new_fields(today, then) == then
