"""A headline is built from a failure's fields, so the text of a script's error cannot disturb it."""

from tests.decisions.playbook import fails, raised, running

from zrun.decisions.root_cause.formatting import format_headline
from zrun.decisions.views.status import verdict_view


def test_ranks_with_different_batches_lose_the_batch_but_no_part_of_their_error():
    failures = [raised(rank, message="bad label, batch b-1", batch=f"b-{rank + 1}") for rank in (0, 1)]
    headline = format_headline(failures[0], "toy", failures)
    assert headline == "ranks 0-1: ValueError: bad label, batch b-1 (train.py:10, step 61)"


def test_a_long_list_of_ranks_does_not_displace_the_error():
    failures = [raised(rank) for rank in range(0, 2000, 2)]
    assert format_headline(failures[0], "toy", failures).endswith("1998: ValueError: bad sample (train.py:10, step 61)")


def test_only_the_reasons_that_restate_the_cause_are_left_out_of_the_details():
    play = fails(running(), 1, raised(1), raised(0, "KeyError", at=1.5))
    (incident,) = verdict_view(play.job)["incidents"]
    assert incident["details"] == incident["because"] != []
    (incident,) = verdict_view(fails(running(), 1, raised(1)).job)["incidents"]
    assert (incident["because"], incident["details"]) == (["rank 1 raised ValueError; nothing else failed"], [])
