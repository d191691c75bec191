"""Connects `ResumeMachine`, which decides whether a restarted script has loaded its checkpoint, to the running script.

Ordinarily, the script reads a checkpoint before its first step, and that read counts as its resume. A script may also
take a few steps first, a *warm-up*, and load afterwards. Such a read counts once the weights are those of the save.

If the script trains without loading, zrun reports that it has started over. Or zrun raises a *refusal*: an error that
has the script restarted in another way, such as with another value for its resume option.
"""

from dataclasses import replace
from pathlib import Path
from typing import Any

from zrun.core.diagnosis.risks import NOT_RESUMED, ResumeRiskError
from zrun.formats.script_saves import history
from zrun.formats.script_saves.history import SavedFile, SaveId
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves.earlier_output.output import EarlierOutput
from zrun.restart.script_saves.handover import Handover
from zrun.restart.script_saves.resumption import actions, events
from zrun.restart.script_saves.resumption.events import DecisionPoint
from zrun.restart.script_saves.resumption.evidence import ResumeEvidence
from zrun.restart.script_saves.resumption.initial_state import InitialState
from zrun.restart.script_saves.resumption.machine import ResumeMachine
from zrun.restart.script_saves.resumption.older_load import OlderLoad
from zrun.restart.script_saves.resumption.states import LOADED, STEPPED, UNDECIDED, WARMING_UP
from zrun.restart.verify.resume import Reload, Resume
from zrun.restart.verify.verification import verifier_of
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.training import StepSource, training_of


class Resumption:
    """Turns the script's reads, steps, saves and end into events, and carries out the machine's actions.

    The Tracker, which sees the script's file operations, calls `read`, `first_step`, `before_update` and `before_save`.
    It ignores the files that are accessed during these calls.

    Each process has its own Resumption. The ranks, and the workers that the script starts, learn of each other's loads
    from the ledger.
    """

    def __init__(
        self, rank: RankContext, ledger: Ledger, handover: Handover, *, evidence: ResumeEvidence, output: EarlierOutput
    ) -> None:
        self.checkpoints = evidence.checkpoints
        """The checkpoint files of earlier attempts, by path. The dict is shared with `evidence`."""
        self.held_paths = evidence.held_paths
        """So is this set."""
        self.has_workers = False
        """The script has started processes that may train."""
        self._workers_stepped = False
        self._machine = ResumeMachine()

        self._rank = rank
        self._ledger = ledger
        self._handover = handover
        """Knows which checkpoint zrun has passed to the script, and whether there is another value to try."""
        self._evidence = evidence
        """Looks up reads and saves in the ledger."""
        self._older_load = OlderLoad(rank, handover, evidence)
        self._initial_state = InitialState(rank, ledger)
        self._output = output
        """Knows whether zrun has renamed the script's output folder."""
        self._training = training_of(rank)
        self._verifier = verifier_of(rank)
        """Compares the weights with a *reference*, a sample of them that was taken at the save."""
        if self.checkpoints:
            self._verifier.look_for_resume()

    # Where the attempt stands. STEPPED, LOADED, UNDECIDED and WARMING_UP are overlapping sets of the machine's states.

    @property
    def has_taken_step(self) -> bool:
        return self._machine.state in STEPPED

    @property
    def started_over(self) -> bool:
        return self._machine.has_started_over

    @property
    def has_resumed_unseen(self) -> bool:
        """Whether only the optimizer's state shows a resume, as after a download. `has_resumed` is then false."""
        return self._machine.has_resumed_unseen

    @property
    def awaits_optimizer(self) -> bool:
        return self._initial_state.is_due

    @property
    def awaits_read(self) -> bool:
        """Whether a read of a checkpoint could still count as a resume."""
        return bool(self.checkpoints) and self._machine.state in UNDECIDED

    @property
    def may_warm_up(self) -> bool:
        return self._machine.state in WARMING_UP

    @property
    def needs_updates(self) -> bool:
        """Whether `before_update` has anything to do: follow a possible warm-up, or raise a refusal."""
        return self._machine.state in WARMING_UP or self._machine.refusal is not None

    @property
    def loaded_save(self) -> SaveId | None:
        """The newest save that the script has read, or None once its workers have trained beyond that."""
        return None if self._workers_stepped else self._evidence.newest_save_read

    def has_resumed(self) -> bool:
        """Return whether the script has been seen to load its checkpoint in this attempt."""
        self._learn_of_other_ranks()
        return self._machine.state in LOADED

    def has_loaded_own(self) -> bool:
        """Return whether the script has loaded its checkpoint, as opposed to zrun restoring its own state."""
        return self.has_resumed() and not self._machine.is_restored_by_zrun

    def has_passed_over(self, file: SavedFile) -> bool:
        """Return whether the script has gone back to an older checkpoint than its newest, and than this file."""
        return self.has_loaded_own() and self._older_load.has_passed_over(file)

    def awaits_load(self) -> bool:
        """Return whether an earlier attempt has left a checkpoint that the script has not read yet."""
        return self.awaits_read and not self.has_resumed()

    def _learn_of_other_ranks(self) -> None:
        """Tell the machine if another rank has loaded a checkpoint, because one rank may load for all."""
        if self.awaits_read and self._machine.state not in LOADED and self._evidence.has_any_rank_loaded():
            self._handle(events.LoadSeen())

    # What the script does

    def read(self, path: Path, place: Path) -> None:
        """Call for each read while `awaits_read`. The ledger knows the file as `path`, and it is now at `place`."""
        has_stepped = self.has_taken_step
        is_recorded = self._evidence.record_read(path, place, has_stepped=has_stepped)
        # A read after a step is only recorded. `find_resume` judges it later, by the weights.
        if is_recorded and not has_stepped:
            self._handle(events.LoadSeen())

    def before_first_update(self, optimizer: Any) -> None:
        self._initial_state.is_due = False
        if self._machine.state in UNDECIDED and not self.has_resumed():
            self._initial_state.examine(optimizer)

    def first_step(self) -> None:
        self._handle(events.FirstStepTaken(in_framework=self._training.source is StepSource.FRAMEWORK))

    def before_update(self) -> None:
        in_framework = self._training.source is StepSource.FRAMEWORK
        self._handle(events.UpdateBegins(self._training.step, in_framework))

    def before_save(self) -> None:
        """Call before the script saves, or replaces an earlier checkpoint."""
        if self.may_warm_up:
            self._end_warm_up(DecisionPoint.SAVE, comparable=self._training.in_training_thread())

    def script_ended(self, error: BaseException | None) -> BaseException | None:
        """Return an error to report in place of `error`, such as a refusal, or None to let the script's end stand."""
        succeeded = error is None or (isinstance(error, SystemExit) and not error.code)
        try:
            if self.has_taken_step:
                return self._ended_after_steps(error, succeeded=succeeded)
            if self.workers_have_stepped():
                return self._ended_after_workers(error, succeeded=succeeded)
            # A script that has read its checkpoint may end well, because no step was left.
            return self._handover.trial.refusal(error, has_read=self.has_resumed())
        except ResumeRiskError as risk:
            return risk

    def _ended_after_steps(self, error: BaseException | None, *, succeeded: bool) -> BaseException | None:
        """Handle a script that has ended so soon that its steps may still have been a warm-up."""
        if not self.may_warm_up:
            return None
        if succeeded:
            self._end_warm_up(DecisionPoint.END, comparable=True)
        elif self._handover.trial.is_first_suspect:  # the error may come from a load that follows the warm-up
            return self._handover.trial.refusal(error, has_read=False)
        return None

    def _end_warm_up(self, occasion: DecisionPoint, *, comparable: bool) -> None:
        """Decide now whether the script has resumed. `comparable` says that its weights can be read at this moment."""
        resume = self.find_resume(comparable=comparable)
        if resume is not None:
            self._verifier.check_now(resume, comparable=comparable)
        if self._machine.state in UNDECIDED:
            self._decide(occasion)

    def _decide(self, occasion: DecisionPoint) -> None:
        self._learn_of_other_ranks()
        has_loaded_optimizer = self._machine.state not in LOADED and self._initial_state.was_loaded()
        self._handle(events.DecisionDue(occasion, self._evidence.is_told_to_load, has_loaded_optimizer))

    # What the verifier asks

    def find_resume(self, *, comparable: bool) -> Resume | None:
        """Return the resume that the script has made with the files that it has read, once its weights show it.

        The verifier then checks that resume, and continues the step count from its save.
        """
        if self._training.uses_session:  # a Session restores its state and its step itself
            return None
        reads = self._evidence.saves_read_by_any_rank()
        if not reads:
            return self._find_resume_from_lookalike()

        resume = self._describe_reads(reads)
        weights_differ = False
        # If zrun has chosen the checkpoint, or the read came late, the read counts only once the weights match.
        if resume is not None and comparable and (resume.is_caused_by_zrun or resume.after_warm_up):
            weights_differ = not self._verifier.is_loaded(resume)

        response = self._handle(events.ReadsExamined(resume, weights_differ, self._evidence.is_told_to_load))
        is_accepted = any(isinstance(action, actions.AcceptReads) for action in response)
        return resume if is_accepted else None

    def _describe_reads(self, file_by_save: dict[SaveId | None, str]) -> Resume | None:
        """Return the resume that reads such as {SaveId(attempt=1, step=100): "/out/100/model.pt"} stand for."""
        # A file has no SaveId if zrun cannot tell which weights it holds, as after a write in the background.
        # There is then no reference to compare the weights with.
        if None in file_by_save:
            return None
        newest_first = sorted(filter(None, file_by_save), reverse=True)
        return self._describe_resume(file_by_save[newest_first[0]], newest_first)

    def _find_resume_from_lookalike(self) -> Resume | None:
        """Handle a set-up that has not read the checkpoint that zrun passed, but another file with a similar name.

        Return a resume from the passed checkpoint, so that the verifier finds out whether the weights are the same.
        """
        checkpoint = self._handover.passed_checkpoint
        if checkpoint is None or not self._evidence.has_read_lookalike:
            return None
        if self.has_taken_step:  # the set-up is over, and training has changed the weights
            return None
        return self._describe_resume(checkpoint.path, [SaveId(checkpoint.attempt, checkpoint.step)])

    def _describe_resume(self, source: str, save_ids: list[SaveId]) -> Resume:
        by_zrun = self._evidence.is_chosen_by_zrun
        return self._evidence.describe_resume(source, save_ids, by_zrun=by_zrun, after_warm_up=self.may_warm_up)

    # What zrun chooses for a framework or a captured loop

    def schedule_resume_check(self, checkpoint: Path, reload: Reload | None) -> None:
        """Have the verifier check the coming resume from `checkpoint`, and call `reload` if the weights differ."""
        save = self._evidence.newest_save_in(checkpoint)
        save_ids = [] if save is None else [save]
        resume = self._evidence.describe_resume(str(checkpoint), save_ids, by_zrun=True, after_warm_up=self.may_warm_up)

        # Say that a script has trained for 100 steps, and saved at step 20 of a second training. The checkpoint says
        # 20, but the job must continue from the ledger's 120. All nodes can do so only if they share that ledger.
        if save is not None and 0 < self._training.step < save.step and self._handover.is_shared(save.attempt):
            self._training.continue_after(save.step)
            resume = replace(resume, of_later_training=True)
        self._verifier.schedule_resume_check(replace(resume, reload=reload))

    def resumed_elsewhere(self) -> None:
        """Note that zrun has restored its own state."""
        self._handle(events.StateRestored())

    def not_resumed(self, path: Path | str, advice: str = "") -> None:
        """Report that the training begins without the checkpoint at `path`."""
        self._handle(events.StartOverAccepted(path, advice))

    # The script's workers, each of which decides for itself

    def workers_have_stepped(self) -> bool:
        if self.has_workers and not self._workers_stepped:
            self._workers_stepped = self.last_step_of_attempt() is not None
        return self._workers_stepped

    def last_step_of_attempt(self) -> int | None:
        """Return the last step that the ledger has of this attempt, or None if no process of it has trained yet."""
        return history.last_step(self._ledger.read_attempt(), self._rank.attempt)

    def follow_earlier_stage(self, step: int) -> None:
        """Call in a worker if earlier processes of this attempt have trained until `step`, which settles the resume."""
        self._learn_of_other_ranks()
        self._handle(events.DecidedByOthers())
        self.checkpoints.clear()
        self._training.continue_after(max(step, self._training.step))

    def _ended_after_workers(self, error: BaseException | None, *, succeeded: bool) -> BaseException | None:
        """Conclude for the workers, which do not see the end of the script."""
        ledger_events = self._evidence.events_of_attempt()
        if "option-failed" in ledger_events:  # the resume option that zrun filled in did not work in a worker
            return self._handover.trial.refusal(error, has_read=False)
        # Decide here only if no worker has read a checkpoint, or has already reported that it ignored one.
        if succeeded and self.awaits_read and ledger_events.isdisjoint({"read", "ignored"}):
            self._decide(DecisionPoint.END)
        return None

    # The machine's actions

    def _handle(self, event: events.Event) -> list[actions.Action]:
        """Pass the event to the machine. Carry out its actions, and return them."""
        response = self._machine.handle(event)
        for action in response:
            if isinstance(action, actions.Question):
                self._answer(action)
            else:
                self._carry_out(action)
        return response

    def _answer(self, question: actions.Question) -> None:
        """Look up what the machine has asked for, and pass the answer to it as a new event.

        If a script trains without loading, the machine asks these questions in turn.
        """
        match question:
            case actions.AssessLaterLoad():  # may the script still load a checkpoint?
                is_possible = self.awaits_load() and self._evidence.may_load_later()
                self._handle(events.LaterLoadAssessed(is_possible))
            case actions.PrepareDecision():  # has another rank loaded one meanwhile?
                self._decide(DecisionPoint.TRAINING)
            case actions.FindIgnoredCheckpoint(occasion):  # was there one to load?
                checkpoint = self._evidence.find_ignored_checkpoint()
                if checkpoint is not None:
                    # The file belongs to the rank that wrote it. The modulo finds an owner if the job has shrunk since.
                    owner = self.checkpoints[checkpoint].rank % self._rank.world_size
                    self._handle(events.CheckpointIgnored(checkpoint, occasion, is_own_file=owner == self._rank.rank))
            case actions.SeekAnotherWay(path):  # could a restart make the script load it?
                refusal = self._output.refusal_of_start_over(path) or self._handover.trial.refusal_of_ignored()
                self._handle(events.StartOverAccepted(path) if refusal is None else events.StartOverRefused(refusal))

    def _carry_out(self, command: actions.Command) -> None:
        match command:
            case actions.RecordFirstStep():
                self._ledger.append("stepped", world_size=self._rank.world_size)
            case actions.RecordLateLoad():
                self._ledger.append("warmed-up")
            case actions.RecordRestore():
                self._training.protection_reporter.is_due = True  # the rank must report again how the job is protected
                self._verifier.schedule_resume_check(None)
                self._ledger.append("resumed")

            # While the verifier looks for a resume, it calls `find_resume`.
            case actions.WatchNextUpdate():
                self._verifier.look_for_resume()
            case actions.StopWatching():
                self._training.protection_reporter.is_due = True
                self._verifier.stop_looking_for_resume()
            case actions.AcceptReads(has_reference):
                if not has_reference:  # otherwise `find_resume` returns the reads to the verifier
                    self._continue_unchecked()
                if not self._machine.is_restored_by_zrun:
                    self._older_load.report()
            case actions.VerifyNow(resume):
                self._verifier.check_now(resume, comparable=self._training.in_training_thread())

            case actions.ReportStartOver(path, advice):
                self._report_start_over(path, advice)
            case actions.ReportUnseenResume():
                self._report_unseen_resume()
            case actions.Raise(error):
                raise error

    def _continue_unchecked(self) -> None:
        """Continue the step count from the save that was read, although its weights cannot be verified."""
        step = self._evidence.newest_step_read()
        if step is None:
            return
        optimizer_steps_of(self._rank).continue_from(step, after_warm_up=self.has_taken_step)
        # The count continues all the same. One from 1 would hide this attempt's progress from the restart limits.
        if self._rank.rank == 0 and self._evidence.has_read_replaceable_file():
            self._rank.say(
                "the script may have replaced its checkpoint while zrun could not track it. The resume is unchecked, "
                f"and its step may be higher than {step}, from which zrun counts on"
            )

    def _report_unseen_resume(self) -> None:
        # A framework reports the step that it has loaded.
        if self._rank.rank == 0 and self._training.source is not StepSource.FRAMEWORK:
            self._rank.say(
                "the optimizer began with a loaded state, so the script has resumed, but from no file that zrun saw it "
                "save. The resume's step is unknown and unchecked, and zrun counts this attempt's steps from 1"
            )

    def _report_start_over(self, path: Path | str, advice: str) -> None:
        self.checkpoints.clear()
        self._ledger.append("ignored")
        if isinstance(path, Path):
            path = self._handover.name_checkpoint_of(path)
        self._rank.report_risk(
            NOT_RESUMED,
            f"a restart began training without reading {path}, which an earlier attempt saved",
            f"{advice or self._handover.advice} Earlier checkpoints are kept in {self._handover.backup_dir} before "
            "they are overwritten or deleted.",
        )
