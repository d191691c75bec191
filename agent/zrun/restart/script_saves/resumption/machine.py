"""The state machine that decides whether a restarted script has resumed. It is pure: shell.py does all the I/O.

A read of a checkpoint before the first step is a resume, whichever rank makes it. But a plain loop may take a few steps
to warm up before it loads. So the decision can wait until step `WARM_UP_STEPS`, the script's first save or its end,
whichever comes first. A read during those steps counts once the weights are those of the save. The usual paths are:

    an ordinary resume       SET_UP -> SET_UP_LOADED -> WARM_UP_LOADED -> RESUMED
    a load after a warm-up   SET_UP -> WARM_UP -> WARM_UP_LOADED -> RESUMED
    no load                  SET_UP -> WARM_UP -> NOT_RESUMED

If no later load is possible, the warm-up ends with the first step. A script that reaches NOT_RESUMED although it had a
checkpoint has *started over*. zrun *refuses* that, by raising an error, if a restart could make the script load in
another way. Otherwise it reports a resume risk.
"""

from enum import IntEnum, auto
from typing import Final

from zrun.restart.script_saves.resumption import actions, events
from zrun.restart.script_saves.resumption.actions import Action
from zrun.restart.script_saves.resumption.events import DecisionPoint, Event
from zrun.restart.verify.resume import Resume

WARM_UP_STEPS: Final = 25


class ResumeState(IntEnum):
    """Where one process stands. Every step looks this up in a set, and an IntEnum is hashed without a Python call."""

    SET_UP = auto()
    """The script has taken no step, and has loaded nothing."""
    SET_UP_LOADED = auto()
    """It has taken no step, and a checkpoint was read or zrun's state was restored."""
    WARM_UP = auto()
    """It has taken steps, and may still load a checkpoint."""
    WARM_UP_LOADED = auto()
    """It has taken steps, and a load was seen, but its weights may not show that yet."""
    RESUMED = auto()
    """It trains on from an earlier attempt's state."""
    NOT_RESUMED = auto()
    """It trains from the beginning, as in every first attempt."""
    WILL_RESUME = auto()
    """Like RESUMED, but decided before this process took a step: by a framework's choice, or by other processes."""
    WILL_NOT_RESUME = auto()
    """Like NOT_RESUMED, but decided before this process took a step."""


class Trigger(IntEnum):
    """What moves the machine from one state to another."""

    STEP = auto()
    """The first step is complete."""
    LOAD = auto()
    """A load counts. This can follow the decision, as when zrun restores a later training of the script."""
    DECIDE = auto()
    """The wait for a load is over."""
    GIVE_UP = auto()
    """The training goes on without its checkpoint, whatever was read before."""


TRANSITIONS: Final = {
    (ResumeState.SET_UP, Trigger.STEP): ResumeState.WARM_UP,
    (ResumeState.SET_UP, Trigger.LOAD): ResumeState.SET_UP_LOADED,
    (ResumeState.SET_UP, Trigger.DECIDE): ResumeState.WILL_NOT_RESUME,
    (ResumeState.SET_UP, Trigger.GIVE_UP): ResumeState.WILL_NOT_RESUME,
    (ResumeState.SET_UP_LOADED, Trigger.STEP): ResumeState.WARM_UP_LOADED,
    (ResumeState.SET_UP_LOADED, Trigger.DECIDE): ResumeState.WILL_RESUME,
    (ResumeState.SET_UP_LOADED, Trigger.GIVE_UP): ResumeState.WILL_NOT_RESUME,
    (ResumeState.WARM_UP, Trigger.LOAD): ResumeState.WARM_UP_LOADED,
    (ResumeState.WARM_UP, Trigger.DECIDE): ResumeState.NOT_RESUMED,
    (ResumeState.WARM_UP, Trigger.GIVE_UP): ResumeState.NOT_RESUMED,
    (ResumeState.WARM_UP_LOADED, Trigger.DECIDE): ResumeState.RESUMED,
    (ResumeState.WARM_UP_LOADED, Trigger.GIVE_UP): ResumeState.NOT_RESUMED,
    (ResumeState.RESUMED, Trigger.GIVE_UP): ResumeState.NOT_RESUMED,
    (ResumeState.NOT_RESUMED, Trigger.LOAD): ResumeState.RESUMED,
    (ResumeState.WILL_RESUME, Trigger.STEP): ResumeState.RESUMED,
    (ResumeState.WILL_RESUME, Trigger.GIVE_UP): ResumeState.WILL_NOT_RESUME,
    (ResumeState.WILL_NOT_RESUME, Trigger.STEP): ResumeState.NOT_RESUMED,
    (ResumeState.WILL_NOT_RESUME, Trigger.LOAD): ResumeState.WILL_RESUME,
}
"""A trigger that is not listed for a state leaves it unchanged."""

STEPPED: Final = frozenset(
    {ResumeState.WARM_UP, ResumeState.WARM_UP_LOADED, ResumeState.RESUMED, ResumeState.NOT_RESUMED}
)
UNDECIDED: Final = frozenset(
    {ResumeState.SET_UP, ResumeState.SET_UP_LOADED, ResumeState.WARM_UP, ResumeState.WARM_UP_LOADED}
)
LOADED: Final = frozenset(
    {ResumeState.SET_UP_LOADED, ResumeState.WARM_UP_LOADED, ResumeState.RESUMED, ResumeState.WILL_RESUME}
)
WARMING_UP: Final = STEPPED & UNDECIDED


class ResumeMachine:
    """Takes each event in `handle`, moves along `TRANSITIONS`, and returns the actions to carry out.

    Some actions are questions, which shell.py answers with a further event. A script that never loads meets them all:

        action                  question                                    answer
        AssessLaterLoad         May the script still load a checkpoint?     LaterLoadAssessed
        PrepareDecision         Has another rank loaded one meanwhile?      LoadSeen if so, and then DecisionDue
        FindIgnoredCheckpoint   Was there one to load?                      CheckpointIgnored if so
        SeekAnotherWay          Could a restart make the script load it?    StartOverRefused or StartOverAccepted

    During a warm-up, `WatchNextUpdate` has the script's reads examined again, and leads to the event `UpdateBegins`.
    """

    def __init__(self) -> None:
        self.state = ResumeState.SET_UP
        self.refusal: BaseException | None = None
        """The error with which a start over was refused. Every further update raises it again."""
        self._unconfirmed: Resume | None = None
        """A checkpoint that the script has read, but whose weights it does not have yet."""

        # No rule reads these two. They tell announcements/ whether the script's own way to resume has worked.
        self.has_started_over = False
        self.is_restored_by_zrun = False

    def handle(self, event: Event) -> list[Action]:
        match event:
            case events.LoadSeen():
                self._move(Trigger.LOAD)
                return []
            case events.StateRestored():
                self._move(Trigger.LOAD)
                self.is_restored_by_zrun = True
                return [actions.RecordRestore()]
            case events.ReadsExamined():
                return self._judge_reads(event)

            case events.FirstStepTaken():
                self._move(Trigger.STEP)
                return [actions.RecordFirstStep(), self._after_first_step(event)]
            case events.LaterLoadAssessed():
                return [actions.WatchNextUpdate() if event.is_possible else actions.PrepareDecision()]
            case events.UpdateBegins():
                return [self._before_update(event)]

            case events.DecisionDue():
                return self._decide(event)
            case events.CheckpointIgnored():
                return self._start_over(event)
            case events.StartOverRefused():
                self.refusal = event.error
                return [actions.Raise(event.error)]
            case events.StartOverAccepted():
                self._move(Trigger.GIVE_UP)
                return [actions.ReportStartOver(event.path, event.advice)]
            case events.DecidedByOthers():  # this is a worker of the script, and earlier processes have decided
                self._move(Trigger.DECIDE)
                return [actions.StopWatching()]

    def _move(self, trigger: Trigger) -> None:
        # Events come from any thread. With `TRANSITIONS.get(...)`, Python could switch threads at the call, between the
        # read of `state` and its assignment, and another thread's transition would be lost.
        if (self.state, trigger) in TRANSITIONS:
            self.state = TRANSITIONS[self.state, trigger]

    def _judge_reads(self, event: events.ReadsExamined) -> list[Action]:
        """Decide whether the script has loaded what it has read."""
        has_stepped = self.state in STEPPED
        # A reference is a sample of the weights from the save, against which a load can be confirmed.
        has_reference = event.resume is not None and bool(event.resume.candidates)
        if has_stepped and not has_reference and not event.is_told_to_load:
            # After the first step, a script may read a checkpoint for other purposes. The read counts only if the
            # weights can confirm it, or if zrun has told the script to load, by a checkpoint or by `restart.args`.
            return []

        # The script has read the file, but may not have applied it yet. Neither accept the read nor fail, but wait.
        if event.weights_differ:
            self._unconfirmed = event.resume
            return []

        self._unconfirmed = None
        if has_stepped:
            return [actions.AcceptReads(has_reference), *self._confirm_late_load()]
        return [actions.AcceptReads(has_reference)]

    def _confirm_late_load(self) -> list[Action]:
        """Decide that the script has resumed, without waiting for the rest of the warm-up."""
        self._move(Trigger.LOAD)
        self._move(Trigger.DECIDE)
        return [actions.StopWatching(), actions.RecordLateLoad()]

    def _after_first_step(self, event: events.FirstStepTaken) -> Action:
        if event.in_framework:  # a framework has finished loading before its first step
            return actions.PrepareDecision()
        if self._unconfirmed is not None:
            return actions.WatchNextUpdate()
        return actions.AssessLaterLoad()

    def _before_update(self, event: events.UpdateBegins) -> Action:
        if self.refusal is not None:  # the script has caught it, or it was raised in another thread
            return actions.Raise(self.refusal)
        if event.in_framework or event.completed_steps >= WARM_UP_STEPS:
            return actions.PrepareDecision()
        return actions.WatchNextUpdate()

    def _decide(self, event: events.DecisionDue) -> list[Action]:
        """Conclude whether the attempt has resumed. A later read changes nothing."""
        if self._unconfirmed is not None and (self.state in LOADED or event.is_told_to_load):
            # The script was meant to resume and has read a checkpoint, but still has other weights. Count that as a
            # resume, so that the verifier reports the wrong weights.
            return [*self._confirm_late_load(), actions.VerifyNow(self._unconfirmed)]

        self._move(Trigger.DECIDE)
        if self.state in LOADED:
            return [actions.StopWatching()]
        return [actions.StopWatching(), actions.FindIgnoredCheckpoint(event.occasion)]

    def _start_over(self, event: events.CheckpointIgnored) -> list[Action]:
        """Refuse or accept that the script trains from the beginning, although it had a checkpoint."""
        self.has_started_over = True

        # The rank that wrote the file acts for all. A rank that is about to save acts too, because it cannot wait.
        if not event.is_own_file and event.occasion is not DecisionPoint.SAVE:
            return []
        if event.occasion is DecisionPoint.END:  # the training is done, so it is too late to refuse it
            return self.handle(events.StartOverAccepted(event.path))
        return [actions.SeekAnotherWay(event.path)]
