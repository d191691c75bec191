"""The verdict names a resume with other weights, and the files that an ended restart has left changed."""

from tests.decisions.playbook import After, asks, fails, goes_on, heard, killed, running

from zrun.cli.output.verdict import format_verdict
from zrun.decisions.events import RiskReported
from zrun.decisions.views.status import verdict_view
from zrun.wire.risks import ResumeRisk

DIFFERED = "after the resume from out/40.pt, 4 of 4 tensors differ; that checkpoint is preserved in preserved/40.pt"
LOST = "the resume did not restore the trained weights"


def restart_with(*risks):
    play = goes_on(fails(running(), 1, killed(0), step=50).given(After(5.0)), 2, resumed=40)
    return play.given(*(RiskReported(2, ResumeRisk(*risk)) for risk in risks))


def lines_of(play):
    return format_verdict(verdict_view(play.job), "/runs/job")


def test_a_success_says_first_that_the_weights_differed():
    play = restart_with(("weights-differ", DIFFERED), ("weights-differ", "a later resume"))
    title, *rest = lines_of(play.given(heard("a", "finished", 2)))
    assert f"SUCCEEDED: {LOST}: {DIFFERED}; every rank ended" in title
    assert not [line for line in rest if "differ;" in line or line.startswith("  risks")]


def test_another_end_has_a_row_for_it():
    play = restart_with(("weights-differ", DIFFERED)).given(asks("stop"), heard("a", "idle", 2), After(5.0))
    assert f"  differs   {LOST}: {DIFFERED}" in lines_of(play)


def test_the_files_of_an_ended_restart_are_named():
    appended = "the restart has appended to files: out/train.log"
    put_back = "zrun has put back out/results.json"
    play = restart_with(
        ("edited-training", "train.py changed"), ("files-put-back", put_back), ("files-not-put-back", appended)
    )
    lines = lines_of(play.given(heard("a", "idle", 2), After(5.0)))
    risk = "the restart would run another training; resume risk [edited-training]"
    assert f"FAILED: {risk}: train.py changed; {put_back}; not retried" in lines[0]
    assert f"  files     {appended}" in lines


def test_the_verdict_sums_up_other_risks_by_their_consequences():
    play = restart_with(("generators-differ", "a"), ("optimizer-differs", "b"), ("optimizer-differs", "c"))
    consequences = "the resume did not restore the optimizer; the resume has changed the random numbers"
    summary = f"  risks     {consequences} (3 found: see `zrun status {play.job.job}`)"
    assert summary in lines_of(play.given(heard("a", "finished", 2)))


def test_the_verdict_says_where_replaced_saves_are_until_they_are_deleted():
    kept = [("earlier-save-kept", f"best.pt is in /kept/{number}", f"/kept/{number}") for number in (2, 3)]
    play = restart_with(*kept, ("earlier-save-not-kept", "zrun has deleted /kept/2", "/kept/2"))
    lines = lines_of(play.given(heard("a", "finished", 2)))
    rows = [line for line in lines if line.startswith(("  saves", "  risks"))]
    assert rows == ["  saves     best.pt is in /kept/3", "  saves     zrun has deleted /kept/2"]
    assert verdict_view(play.job)["resume_risks"] == []
