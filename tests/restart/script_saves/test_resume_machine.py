"""The rules that decide whether a restarted script has resumed, as events in and actions out."""

from pathlib import Path

import pytest

from zrun.formats.script_saves.history import SaveId
from zrun.restart.script_saves.resumption import actions, events
from zrun.restart.script_saves.resumption.events import DecisionPoint
from zrun.restart.script_saves.resumption.machine import WARM_UP_STEPS, ResumeMachine
from zrun.restart.script_saves.resumption.states import LOADED, STEPPED, TRANSITIONS, UNDECIDED, ResumeState, Trigger
from zrun.restart.verify.references import Reference
from zrun.restart.verify.resume import Resume

PATH = Path("out/step-8.pt")
RESUME = Resume(str(PATH), {SaveId(1, 8): Reference(rank=0, world_size=1, named=False, saved={})})
FIRST_STEP = events.FirstStepTaken(in_framework=False)
DECISION = events.DecisionDue(DecisionPoint.TRAINING, is_told_to_load=False)
SAME_WEIGHTS = events.ReadsExamined(RESUME, weights_differ=False, is_told_to_load=False)
OTHER_WEIGHTS = events.ReadsExamined(RESUME, weights_differ=True, is_told_to_load=False)
LATE_LOAD = [actions.StopWatching(), actions.RecordLateLoad()]


def machine_after(*history):
    machine = ResumeMachine()
    for event in history:
        machine.handle(event)
    return machine


@pytest.mark.parametrize("state", ResumeState)
@pytest.mark.parametrize("trigger", Trigger)
def test_a_trigger_changes_only_what_it_stands_for(state, trigger):
    target = TRANSITIONS.get((state, trigger), state)
    assert (target in STEPPED) == (state in STEPPED or trigger is Trigger.STEP)
    assert (target in UNDECIDED) == (state in UNDECIDED and trigger in {Trigger.STEP, Trigger.LOAD})
    assert (target in LOADED) == (trigger is Trigger.LOAD or (state in LOADED and trigger is not Trigger.GIVE_UP))


def test_a_read_before_the_first_step_is_a_resume():
    machine = machine_after(events.LoadSeen())
    assert machine.handle(SAME_WEIGHTS) == [actions.AcceptReads(has_reference=True)]
    assert machine.handle(FIRST_STEP) == [actions.RecordFirstStep(), actions.AssessLaterLoad()]
    assert machine.handle(events.LaterLoadAssessed(is_possible=False)) == [actions.PrepareDecision()]
    assert machine.handle(DECISION) == [actions.StopWatching()]
    assert machine.state is ResumeState.RESUMED


def test_a_framework_gets_no_warm_up():
    first_step = events.FirstStepTaken(in_framework=True)
    assert machine_after(OTHER_WEIGHTS).handle(first_step) == [actions.RecordFirstStep(), actions.PrepareDecision()]
    assert machine_after(FIRST_STEP).handle(events.UpdateBegins(1, in_framework=True)) == [actions.PrepareDecision()]


def test_the_warm_up_of_a_plain_loop_is_limited():
    machine = machine_after(FIRST_STEP)
    assert machine.handle(events.LaterLoadAssessed(is_possible=True)) == [actions.WatchNextUpdate()]
    assert machine.handle(events.UpdateBegins(WARM_UP_STEPS - 1, in_framework=False)) == [actions.WatchNextUpdate()]
    assert machine.handle(events.UpdateBegins(WARM_UP_STEPS, in_framework=False)) == [actions.PrepareDecision()]


def test_a_late_read_counts_once_the_weights_show_it():
    machine = machine_after(FIRST_STEP)
    assert machine.handle(OTHER_WEIGHTS) == []
    assert machine.state is ResumeState.WARM_UP
    assert machine.handle(SAME_WEIGHTS) == [actions.AcceptReads(has_reference=True), *LATE_LOAD]
    assert machine.state is ResumeState.RESUMED


@pytest.mark.parametrize("resume", [None, Resume(str(PATH), {})])
def test_a_late_read_without_a_reference_counts_only_if_the_script_was_told_to_load(resume):
    machine = machine_after(FIRST_STEP)
    assert machine.handle(events.ReadsExamined(resume, weights_differ=False, is_told_to_load=False)) == []
    response = machine.handle(events.ReadsExamined(resume, weights_differ=False, is_told_to_load=True))
    assert response == [actions.AcceptReads(has_reference=False), *LATE_LOAD]


def test_an_early_read_whose_weights_never_arrive_goes_to_the_verifier():
    machine = machine_after(events.LoadSeen(), OTHER_WEIGHTS)
    assert machine.handle(FIRST_STEP) == [actions.RecordFirstStep(), actions.WatchNextUpdate()]
    assert machine.handle(DECISION) == [*LATE_LOAD, actions.VerifyNow(RESUME)]


def test_a_late_read_with_other_weights_is_a_resume_only_if_the_script_was_told_to_load():
    machine = machine_after(FIRST_STEP, OTHER_WEIGHTS)
    assert machine.handle(DECISION) == [actions.StopWatching(), actions.FindIgnoredCheckpoint(DecisionPoint.TRAINING)]
    assert machine.state is ResumeState.NOT_RESUMED
    assert not machine.has_started_over

    machine = machine_after(FIRST_STEP, OTHER_WEIGHTS)
    assert machine.handle(events.DecisionDue(DecisionPoint.SAVE, is_told_to_load=True)) == [
        *LATE_LOAD,
        actions.VerifyNow(RESUME),
    ]
    assert machine.state is ResumeState.RESUMED


@pytest.mark.parametrize(
    ("occasion", "is_own_file", "response"),
    [
        (DecisionPoint.TRAINING, True, [actions.SeekAnotherWay(PATH)]),
        (DecisionPoint.TRAINING, False, []),
        (DecisionPoint.SAVE, False, [actions.SeekAnotherWay(PATH)]),
        (DecisionPoint.END, True, [actions.ReportStartOver(PATH)]),
        (DecisionPoint.END, False, []),
    ],
)
def test_which_rank_acts_on_a_start_over(occasion, is_own_file, response):
    machine = machine_after(FIRST_STEP, DECISION)
    assert machine.handle(events.CheckpointIgnored(PATH, occasion, is_own_file)) == response
    assert machine.has_started_over


def test_a_script_that_catches_the_refusal_cannot_train_on():
    error = RuntimeError("refused")
    machine = machine_after(FIRST_STEP, DECISION)
    assert machine.handle(events.StartOverRefused(error)) == [actions.Raise(error)]
    assert machine.handle(events.UpdateBegins(1, in_framework=False)) == [actions.Raise(error)]


def test_a_framework_that_starts_over_overrules_an_earlier_read():
    machine = machine_after(events.LoadSeen())
    assert machine.handle(events.StartOverAccepted(PATH, "Share it.")) == [actions.ReportStartOver(PATH, "Share it.")]
    assert machine.state is ResumeState.WILL_NOT_RESUME


def test_a_restore_by_zrun_counts_even_after_the_decision():
    machine = machine_after(FIRST_STEP, DECISION)
    assert machine.handle(events.StateRestored()) == [actions.RecordRestore()]
    assert machine.state is ResumeState.RESUMED
    assert machine.is_restored_by_zrun


def test_a_later_worker_adopts_the_decision():
    machine = machine_after(events.LoadSeen())
    assert machine.handle(events.DecidedByOthers()) == [actions.StopWatching()]
    assert machine.state is ResumeState.WILL_RESUME
