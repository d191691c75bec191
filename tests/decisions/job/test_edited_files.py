"""A restart that would run edited files fails the job, whose verdict still gives the fault."""

import pytest
from msgspec.structs import replace
from tests.decisions.playbook import After, asks, fails, heard, killed, running, spec_of

from zrun.decisions.events import FindingReported, RiskReported
from zrun.decisions.transitions import Stage
from zrun.decisions.views.findings import EDIT_UNDONE, findings_view, has_edits
from zrun.decisions.views.next_step import fatal_incident
from zrun.decisions.views.notifications import list_notifications
from zrun.spec.job import Restart
from zrun.wire.findings import Finding
from zrun.wire.risks import ResumeRisk

EDITED = ResumeRisk("files-edited", "train.py was edited while the job ran", "undo the change")


@pytest.mark.parametrize("restart", [{}, {"max_restarts": 3}])
def test_the_job_fails_with_its_fault_and_the_edit(restart):
    play = fails(running(spec_of(restart=Restart(**restart))), 1, killed(0), step=60).given(After(5.0))
    play.given(heard("a", "running", 2), RiskReported(2, EDITED), heard("a", "idle", 2), After(5.0))
    job = play.job
    assert job.stage is Stage.FAILED
    assert job.reason == f"{job.incidents[0].headline}: not retried: {EDITED.what}"
    assert (fatal_incident(job), job.resume_risks) == (1, [])

    plan = play.given(asks("resume"), heard("a", "idle", 2)).job.nodes["a"].order.run
    assert (plan.attempt, plan.requested_attempt) == (3, 3)


def test_an_edit_is_shown_and_notified_once_and_taken_back():
    edit = Finding("edited", "files-edited", "a fault would now stop the job, because a.py was edited")
    play = running().given(FindingReported(1, edit), FindingReported(1, replace(edit, text=f"{edit.text}, b.py too")))
    assert has_edits(play.job)
    assert [view["text"] for view in findings_view(play.job)] == [f"{edit.text}, b.py too"]
    assert [message.on for message in list_notifications(play.job, 0)] == ["edited"]

    play.given(FindingReported(1, replace(edit, over=True)))
    assert not has_edits(play.job)
    assert [view["text"] for view in findings_view(play.job)] == [EDIT_UNDONE]
    assert list(list_notifications(play.job, 0))[-1].text.endswith(EDIT_UNDONE)
