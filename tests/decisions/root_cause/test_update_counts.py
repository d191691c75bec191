"""If a rank is in zrun's own wait, the report says how many updates each has made."""

import pytest
from msgspec.structs import replace
from tests.decisions.playbook import After, ended, heard, running, suspects
from tests.support.decisions.hangs import F, row

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.decisions.hang.paths import find_paths


def headline(counts, *, is_in_meeting=True, counted_in_step=16):
    rows = [row(0, 50.0, F.IN_COLLECTIVE, step=16), row(1, 50.0, step=16, is_in_meeting=is_in_meeting)]
    hang = replace(suspects(1, provable=True), kind="mismatched", paths=find_paths(dict(enumerate(rows)), {}, []))
    failures = [
        Failure(
            rank, "a", FailureKind.ENDED_BY_US, 1.0, measurements={"updates": {"step": counted_in_step, "count": n}}
        )
        for rank, n in enumerate(counts)
    ]
    play = running().given(hang, After(5.0), ended("a", 1, *failures), heard("a", "idle", 1))
    return play.done().incidents[0].headline


def test_each_group_of_ranks_has_its_count():
    assert headline([15, 14]).endswith(
        "rank 0 (phase step, step 16, 15 updates in this attempt); "
        "rank 1 (phase step, step 16, 14 updates in this attempt)"
    )


@pytest.mark.parametrize(
    ("counts", "options"), [([15, 14], {"is_in_meeting": False}), ([3, 3], {"counted_in_step": 4}), ([0, 0], {})]
)
def test_counts_that_are_needless_stale_or_unseen_are_left_out(counts, options):
    assert "update" not in headline(counts, **options)
