"""Findings from a detector to the journal, the status object and the notifications."""

from msgspec.structs import replace
from tests.decisions.playbook import After, fails, goes_on, killed, running
from tests.support.coordinator.world import world  # noqa: F401 - a fixture

from zrun.coordinator.nodes.event_summary import EventSummary
from zrun.decisions.events import FindingReported
from zrun.decisions.views.findings import findings_view
from zrun.decisions.views.notifications import list_notifications
from zrun.wire.findings import MAX_PER_CODE, Finding

LEAK = Finding("growth", "memory-grows", "rank 1 grows by 1 GB/h", subject="rank 1", evidence={"rank": 1})


def test_an_agents_finding_is_journaled_once_redacted_and_survives_a_restart(world):  # noqa: F811
    cluster = world()
    cluster.job.take_secrets({"KEY": "grows by 1"})
    cluster.say()
    events = cluster.say(findings=[LEAK, LEAK]) + cluster.say(findings=[replace(LEAK, text="now by 2 GB/h")])
    (event,) = [event for event in events if isinstance(event, FindingReported)]
    assert "grows by 1" not in event.finding.text
    restarted = cluster.fresh()
    for entry in cluster.journal.entries:
        restarted.replay(entry)
    (shown,) = restarted.status("toy-0001")["findings"]
    assert (shown["text"], shown["evidence"], shown["current"]) == (event.finding.text, {"rank": 1}, True)


def test_a_problem_of_many_ranks_is_reported_for_a_few():
    everywhere = [replace(LEAK, subject=f"rank {rank}") for rank in range(1000)]
    assert len(EventSummary().new_findings(1, everywhere)) == MAX_PER_CODE


def test_only_a_reported_finding_can_be_withdrawn_and_it_keeps_its_text():
    withdrawal = replace(LEAK, text="", over=True)
    assert EventSummary().new_findings(1, [withdrawal]) == []
    events = EventSummary().new_findings(1, [LEAK, withdrawal, withdrawal])
    assert len(events) == 2
    (shown,) = findings_view(running().given(*events).done())
    assert (shown["text"], shown["current"]) == (LEAK.text, False)


def test_a_finding_of_two_attempts_is_listed_and_notified_once():
    play = goes_on(fails(running().given(FindingReported(1, LEAK)), 1, killed(1)).given(After(5)), 2)
    assert [shown["current"] for shown in findings_view(play.job)] == [False]
    first = [message.key for message in list_notifications(play.job, 100.0) if message.on == "growth"]
    job = play.given(FindingReported(2, LEAK)).done()
    assert [(shown["attempt"], shown["current"]) for shown in findings_view(job)] == [(2, True)]
    assert [message.key for message in list_notifications(job, 100.0) if message.on == "growth"] == first != []
