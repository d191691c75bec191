"""The state machine that decides whether a restarted script has resumed. It is pure: shell.py does all the I/O.

A read of a checkpoint before the first step is a resume, whichever rank makes it. But a plain loop may take a few steps
to warm up before it loads. So the decision can wait until step `WARM_UP_STEPS`, the script's first save or its end,
whichever comes first. A read during those steps counts once the weights are those of the save.
"""

from typing import Final

from zrun.restart.script_saves.resumption import actions, events
from zrun.restart.script_saves.resumption.actions import Action
from zrun.restart.script_saves.resumption.events import DecisionPoint, Event
from zrun.restart.script_saves.resumption.states import LOADED, STEPPED, TRANSITIONS, ResumeState, Trigger
from zrun.restart.verify.resume import Resume

WARM_UP_STEPS: Final = 25


class ResumeMachine:
    """Takes each event in `handle`, moves to the next state (states.py), and returns the actions to carry out.

    Some actions are questions, which shell.py answers with a further event. `handle` lists the events in the order in
    which they usually come.
    """

    def __init__(self) -> None:
        self.state = ResumeState.SET_UP
        self.refusal: BaseException | None = None
        """The error that has kept the script from training without its checkpoint. Each further update raises it."""
        self._unapplied_read: Resume | None = None
        """A checkpoint that the script has read, but whose weights it does not have yet."""

        # No rule reads these three. They tell announcements/ whether the script's own way to resume has worked.
        self.has_started_over = False
        self.has_resumed_unseen = False
        self.is_restored_by_zrun = False

    def handle(self, event: Event) -> list[Action]:
        match event:
            # The script loads, or zrun restores its own state.
            case events.LoadSeen():
                self._move(Trigger.LOAD)
                return []
            case events.StateRestored():
                self._move(Trigger.LOAD)
                self.is_restored_by_zrun = True
                return [actions.RecordRestore()]
            case events.ReadsExamined():
                return self._judge_reads(event)

            # The script trains. While it may still load, `WatchNextUpdate` has its reads examined again, and leads
            # to `UpdateBegins`. After that, `PrepareDecision` looks for a load by another rank, and leads to
            # `DecisionDue`.
            case events.FirstStepTaken():
                self._move(Trigger.STEP)
                return [actions.RecordFirstStep(), self._after_first_step(event)]
            case events.LaterLoadAssessed():
                return [actions.WatchNextUpdate() if event.is_possible else actions.PrepareDecision()]
            case events.UpdateBegins():
                return [self._before_update(event)]
            case events.DecisionDue():
                return self._decide(event)

            # The script had a checkpoint, but *starts over*. zrun refuses that with an error if a restart could make
            # it load in another way. Otherwise zrun accepts it, and reports a resume risk.
            case events.CheckpointIgnored():
                return self._start_over(event)
            case events.StartOverRefused():
                self.refusal = event.error
                return [actions.Raise(event.error)]
            case events.StartOverAccepted():
                self._move(Trigger.GIVE_UP)
                return [actions.ReportStartOver(event.path, event.advice)]

            # This process is a worker of the script, and earlier processes have made the decision.
            case events.DecidedByOthers():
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
        # After the first step, a script may read a checkpoint for other purposes. Such a late read counts only if the
        # weights can confirm it, or if zrun has told the script to load, by a checkpoint or by `restart.args`.
        late_read_counts = has_reference or event.is_told_to_load
        if has_stepped and not late_read_counts:
            return []

        # The script has read the file, but may not have applied it yet. Neither accept the read nor fail, but wait.
        if event.weights_differ:
            self._unapplied_read = event.resume
            return []

        self._unapplied_read = None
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
        if self._unapplied_read is not None:
            return actions.WatchNextUpdate()
        return actions.AssessLaterLoad()  # may the script still load? The answer is `LaterLoadAssessed`

    def _before_update(self, event: events.UpdateBegins) -> Action:
        if self.refusal is not None:  # the script has caught it, or it was raised in another thread
            return actions.Raise(self.refusal)
        if event.in_framework or event.completed_steps >= WARM_UP_STEPS:
            return actions.PrepareDecision()
        return actions.WatchNextUpdate()

    def _decide(self, event: events.DecisionDue) -> list[Action]:
        """Conclude whether the attempt has resumed. A later read changes nothing."""
        if self._unapplied_read is not None and (self.state in LOADED or event.is_told_to_load):
            # The script was meant to resume and has read a checkpoint, but still has other weights. Count that as a
            # resume, so that the verifier reports the wrong weights.
            return [*self._confirm_late_load(), actions.VerifyNow(self._unapplied_read)]

        self._move(Trigger.DECIDE)
        if self.state in LOADED:
            return [actions.StopWatching()]
        if event.has_loaded_optimizer:
            # The state stays NOT_RESUMED, so that the known checkpoints are preserved: they may be the newer ones.
            self.has_resumed_unseen = True
            return [actions.StopWatching(), actions.ReportUnseenResume()]
        # Nothing was loaded. If there was a checkpoint to load, the answer is `CheckpointIgnored`.
        return [actions.StopWatching(), actions.FindIgnoredCheckpoint(event.occasion)]

    def _start_over(self, event: events.CheckpointIgnored) -> list[Action]:
        """Refuse or accept that the script trains from the beginning, although it had a checkpoint."""
        self.has_started_over = True

        # Leave it to the rank that wrote the file, unless this rank is about to save, and so cannot wait for that one.
        if not event.is_own_file and event.occasion is not DecisionPoint.SAVE:
            return []
        if event.occasion is DecisionPoint.END:  # the training is done, so it is too late to refuse it
            return self.handle(events.StartOverAccepted(event.path))
        return [actions.SeekAnotherWay(event.path)]  # the answer is `StartOverRefused` or `StartOverAccepted`
