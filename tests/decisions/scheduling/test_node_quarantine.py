"""Node faults lead to quarantine, and both expire."""

from zrun.decisions.events import NodeCleared
from zrun.decisions.scheduling.node_quarantine import LONGEST_S, QUARANTINE_S, STRIKES, WITHIN_S, NodeRegistry


def struck(roster: NodeRegistry, *times: float) -> NodeRegistry:
    for now in times:
        roster.strike("a", f"incident {now:.0f} of toy", now)
    return roster


def test_three_faults_within_an_hour_quarantine_a_node_for_a_while() -> None:
    roster = struck(NodeRegistry(), 0.0, 100.0)
    assert roster.quarantine_reason("a", 101.0) == ""
    struck(roster, 200.0)
    assert (
        roster.quarantine_reason("a", 201.0)
        == "quarantined after 3 faults within an hour (the last: incident 200 of toy)"
    )
    assert roster.quarantine_reason("b", 201.0) == ""
    assert roster.quarantine_reason("a", 200.0 + QUARANTINE_S) == ""


def test_faults_long_ago_do_not_count() -> None:
    roster = struck(NodeRegistry(), 0.0, 100.0, WITHIN_S + 50.0)
    assert roster.quarantine_reason("a", WITHIN_S + 51.0) == ""


def test_each_quarantine_is_twice_as_long_up_to_a_limit() -> None:
    roster, now, lengths = NodeRegistry(), 0.0, []
    for _ in range(8):
        struck(roster, *[now + n for n in range(STRIKES)])
        lengths.append(roster.conduct["a"].until - (now + STRIKES - 1))
        now = roster.conduct["a"].until + WITHIN_S
    assert lengths == [min(QUARANTINE_S * 2**n, LONGEST_S) for n in range(8)]


def test_a_person_can_end_a_quarantine() -> None:
    roster = struck(NodeRegistry(), 0.0, 1.0, 2.0)
    roster.handle(NodeCleared("a", "http 127.0.0.1"), 3.0)
    assert roster.quarantine_reason("a", 4.0) == ""
    struck(roster, 5.0)
    assert roster.quarantine_reason("a", 6.0) == ""
