"""A rank's exit proves a hang only once all other ranks wait for it."""

from tests.support.decisions.hangs import Watch, gone, inside, row


def test_an_exit_proves_nothing_while_one_rank_works_and_another_waits_for_that():
    """Rank 0 writes the final model, and rank 1 waits for it in a group to which rank 2 does not belong."""
    watch = Watch(ranks=3)
    for age in (0.2, 6.0, 12.0):
        found = watch.look([row(0, age, cpu_cores_used=1.0), inside(1, age), gone(2)], after=6.0)
        assert [event.kind for event in found if event.provable] == []

    proof = watch.named([inside(0, 6.0), inside(1, 18.0), gone(2)], after=6.0)
    assert (proof.kind, proof.ranks, proof.provable) == ("early-exit", [2], True)
