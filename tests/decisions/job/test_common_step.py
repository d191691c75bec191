"""Negotiation of a common stop or save step across nodes."""

from tests.decisions.playbook import Playbook, asks, heard, running, spec_of

from zrun.wire.order import CommonStep
from zrun.wire.report import CommonAnswer


def told(play: Playbook) -> CommonStep | None:
    """The same on every node."""
    orders = [play.job.nodes[node].order for node in "ab"]
    found = [order.common for order in orders if order is not None]
    assert found[0] == found[1]
    return found[0]


def says(node: str, sequence: int, step: int, *, agreed: bool = False) -> object:
    return heard(node, "running", 1, common=CommonAnswer(sequence, step, agreed))


def test_the_latest_step_that_all_can_stop_at_is_named_and_then_confirmed() -> None:
    play = running(spec_of(2), nodes="ab").given(asks("stop"))
    assert told(play) == CommonStep(1)
    play.given(says("a", 1, 70))  # type: ignore[arg-type]
    assert told(play) == CommonStep(1), "b was not heard"
    play.given(says("b", 1, 72))  # type: ignore[arg-type]
    assert told(play) == CommonStep(2, 72)
    play.given(says("a", 2, 72, agreed=True))  # type: ignore[arg-type]
    assert told(play) == CommonStep(2, 72)
    play.given(says("b", 2, 72, agreed=True))  # type: ignore[arg-type]
    assert told(play) == CommonStep(2, 72, confirmed=True)
    play.done()


def test_a_step_that_came_too_late_for_one_node_is_raised_for_all() -> None:
    play = running(spec_of(2), nodes="ab").given(asks("preempt"), says("a", 1, 70), says("b", 1, 70))  # type: ignore[arg-type]
    play.given(says("a", 2, 70, agreed=True), says("b", 2, 75))  # type: ignore[arg-type]
    assert told(play) == CommonStep(3, 75, raised=1)
    play.given(says("a", 2, 70, agreed=True))  # type: ignore[arg-type]
    assert told(play) == CommonStep(3, 75, raised=1), "an old answer agrees to nothing new"
    play.done()


def test_a_save_is_made_at_one_step_too_and_only_in_the_attempt_it_was_asked_in() -> None:
    play = running(spec_of(2), nodes="ab").given(asks("save"), says("a", 1, 70), says("b", 1, 71))  # type: ignore[arg-type]
    assert told(play) == CommonStep(2, 71)
    play.given(asks("restart"))
    assert told(play) == CommonStep(3), "the stop is asked for anew"
    play.given(heard("a", "idle", 1, stopped_at=80), heard("b", "idle", 1, stopped_at=80))
    play.given(heard("a", "running", 2), heard("b", "running", 2))
    assert (play.job.attempt, told(play)) == (2, None)


def test_a_node_alone_finds_its_step_by_itself() -> None:
    play = running().given(asks("stop"))
    order = play.job.nodes["a"].order
    assert order is not None
    assert order.common is None
