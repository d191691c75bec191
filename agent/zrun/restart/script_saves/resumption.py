"""Decides whether an attempt has resumed from a checkpoint that the script wrote, or has started over."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from zrun.core.diagnosis.risks import NOT_RESUMED, ResumeRiskError
from zrun.formats.script_saves import file_types, history, saves
from zrun.formats.script_saves.history import Files, SavedFile, SaveId
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.restart.script_saves.handover import Handover
from zrun.restart.verify.references import References
from zrun.restart.verify.verification import Reload, Resume, verifier_of
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.training import StepSource, training_of

_WARM_UP_STEPS: Final = 25


class Resumption:
    """Follows the script's reads and first steps, and tells the verifier which save to compare with.

    A read of a checkpoint before the first step is a resume, whichever rank makes it. Training without one is a resume
    risk. A plain loop may take a few steps to warm up before it loads, so that is decided after `_WARM_UP_STEPS`, at
    its first save or at its end, whichever comes first. A read during those steps counts once the weights are those of
    the save. The ranks, and the workers that the script starts, learn of each other's reads from the ledger.

    The tracker calls every method under its guard, with its file events paused. It shares `earlier` and `checkpoints`.
    """

    def __init__(self, rank: RankContext, ledger: Ledger, handover: Handover, earlier: Files, preserved: Path) -> None:
        self.checkpoints = history.checkpoints(earlier)
        """The files of which a resume has to read one."""
        self.stepped = False
        self.started_over = False
        self.has_workers = False
        """The script has started processes that may train."""
        self.refusal_of_start_over: Callable[[Path], BaseException | None] = lambda _: None
        """Gets the checkpoint that the script has ignored. Returns an error if the attempt must not train on."""
        self._rank = rank
        self._ledger = ledger
        self._handover = handover
        self._earlier = earlier
        self._preserved = preserved
        self._resumed = False
        self._is_restored_by_zrun = False
        self._decided = False
        self._workers_stepped = False
        self._read: dict[SaveId | None, str] = {}
        """The saves that this process has read while that could be a resume, each with one of its files."""
        self._background_step = 0
        """The highest step among those of them that were written in the background."""
        self._names = {saves.pattern(path.name) for path in self.checkpoints}
        self._read_foreign = False
        """The script has read a file that is named like this job's checkpoints, but is none of them."""
        self._unconfirmed: Resume | None = None
        """The script has read a checkpoint, but its weights are not those of the save yet."""
        self._refusal: BaseException | None = None
        self._references = References(ledger.node_dir, rank.rank)
        self._training = training_of(rank)
        optimizer_steps_of(rank).awaits_load = lambda: self.awaits_read and not self.has_resumed()
        self._verifier = verifier_of(rank)
        self._verifier.references = self._references
        self._verifier.own_resume = self._own_resume if self.checkpoints else None

    @property
    def awaits_read(self) -> bool:
        return bool(self.checkpoints) and not self._decided

    @property
    def may_warm_up(self) -> bool:
        return self.stepped and not self._decided

    @property
    def needs_updates(self) -> bool:
        """Whether `before_update` has anything to do."""
        return self.may_warm_up or self._refusal is not None

    @property
    def loaded_save(self) -> SaveId | None:
        """The save whose weights the script has before any step."""
        return None if self._workers_stepped else max(filter(None, self._read), default=None)

    def has_resumed(self) -> bool:
        """Return whether the script has been seen to load its checkpoint in this attempt."""
        if self.awaits_read and not self._resumed:  # one rank may load for all
            self._resumed = bool(self._read_by_any_rank("resumed", "warmed-up"))
        return self._resumed

    def has_loaded_own(self) -> bool:
        """Return whether the script has loaded its checkpoint, as opposed to zrun restoring its own state."""
        return self.has_resumed() and not self._is_restored_by_zrun

    # Reads

    def read(self, path: Path, place: Path) -> None:
        """`place` is where the file is, which differs from its `path` while its folder is renamed."""
        file = self._earlier.get(path) if self.awaits_read and path in self.checkpoints else None
        if file is not None and self._is_news(file) and file_types.is_complete(place):
            if file.save is None:
                self._background_step = file.step
            self._read[file.save] = str(path)
            self._resumed |= not self.stepped
            self._ledger.append(
                "read" if self.stepped else "resumed", path=str(path), save=file.save, saved_step=file.step
            )
        elif file is None and self._handover.passed is not None and saves.pattern(path.name) in self._names:
            self._read_foreign = True

    def _is_news(self, file: SavedFile) -> bool:
        return file.save not in self._read or (file.save is None and file.step > self._background_step)

    def expect(self, checkpoint: Path, reload: Reload | None) -> None:
        found = [file.save for path, file in self._earlier.items() if file.save and path.is_relative_to(checkpoint)]
        resume = self._resume(str(checkpoint), found[-1:], by_zrun=True, reload=reload)

        # The checkpoint of a script's later training has only that training's steps, and the ledger has the job's.
        if found and 0 < self._training.step < found[-1].step and self._handover.is_shared(found[-1].attempt):
            self._training.continue_after(found[-1].step)
            resume = replace(resume, of_later_training=True)
        self._verifier.expect(resume)

    def resumed_elsewhere(self) -> None:
        self._resumed = True
        self._is_restored_by_zrun = True
        self._training.protection.is_due = True
        self._verifier.expect(None)
        self._ledger.append("resumed")

    def _own_resume(self, comparable: bool) -> Resume | None:
        """Return the resume that the script has made with the files that it has read, once its weights show it."""
        if self._training.uses_session:
            return None
        read = self._read_by_any_rank("resumed", "read")
        passed = self._handover.passed
        if not read:
            if passed is None or not self._read_foreign or self.stepped:
                return None
            return self._resume(passed.path, [SaveId(passed.attempt, passed.step)], by_zrun=self._is_by_zrun)
        found = sorted(filter(None, read), reverse=True)
        resume = None if None in read else self._resume(read[found[0]], found, by_zrun=self._is_by_zrun)
        if self.stepped and not (resume and resume.candidates) and not self._is_told_to_load:
            return None  # nothing can show that this read was a load
        # A difference must not end the job, and a late read must not count, while the load may be yet to come.
        may_wait = resume is not None and comparable and (resume.by_zrun or resume.after_warm_up)
        if resume is not None and may_wait and not self._verifier.is_loaded(resume):
            self._unconfirmed = resume
            return None
        self._unconfirmed = None
        if resume is None or not resume.candidates:
            self._continue_unchecked()
        if self.stepped:
            self._confirm()
        return resume

    def _continue_unchecked(self) -> None:
        """Count on from the newest save that was read, when there is no record of its weights to compare with."""
        reads = [entry for entry in self._of_attempt() if entry["event"] in {"resumed", "read"}]
        step = max((entry.get("saved_step", 0) for entry in reads), default=0)
        attempts = {file.attempt for file in self.checkpoints.values() if file.step == step}
        if attempts and all(map(self._handover.is_shared, attempts)):  # otherwise the nodes could count differently
            optimizer_steps_of(self._rank).continue_from(step, after_warm_up=self.stepped)

    def _resume(self, source: str, found: list[SaveId], *, by_zrun: bool, reload: Reload | None = None) -> Resume:
        if self._handover.has_mixed_saves:  # a reference may have the weights of another group
            found = []
        candidates = {save: reference for save in found if (reference := self._references.read(save))}
        shared = all(self._handover.is_shared(save.attempt) for save in candidates)
        return Resume(source, candidates, by_zrun, reload, shared, after_warm_up=self.may_warm_up)

    @property
    def _is_by_zrun(self) -> bool:
        """Whether zrun has chosen how the script resumes. Workers may share their weights, which prove nothing."""
        return self._handover.passed is not None and not self._rank.settings.restart_args and not self._rank.spawned

    @property
    def _is_told_to_load(self) -> bool:
        return self._handover.passed is not None or bool(self._rank.settings.restart_args)

    def _read_by_any_rank(self, *events: str) -> dict[SaveId | None, str]:
        return {history.save_of(one): one.get("path", "") for one in self._of_attempt() if one["event"] in events}

    def _of_attempt(self) -> list[Entry]:
        return [entry for entry in self._ledger.read() if entry["attempt"] == self._rank.attempt]

    # The decision

    def first_step(self) -> None:
        """Decide now, unless the step may be a warm-up before the load."""
        self.stepped = True
        self._ledger.append("stepped", world_size=self._rank.world_size)
        if self._training.source is not StepSource.FRAMEWORK and (
            self._unconfirmed is not None or self._may_load_later()
        ):
            self._verifier.own_resume = self._own_resume
        else:
            self._decide()

    def _may_load_later(self) -> bool:
        """Whether a checkpoint is left whose later load would show, or which the script has been told to load."""
        if not self.awaits_read or self.has_resumed():
            return False
        left = {file.save for path, file in self.checkpoints.items() if path in self._earlier}
        newest_first = sorted(filter(None, left), reverse=True)
        return bool(left) and (self._is_told_to_load or any(map(self._references.read, newest_first)))

    def before_update(self) -> None:
        if self._refusal is not None:  # the script has caught it, or it was raised in another thread
            raise self._refusal
        if self._training.step < _WARM_UP_STEPS and self._training.source is not StepSource.FRAMEWORK:
            self._verifier.own_resume = self._own_resume
        else:
            self._decide()

    def end_warm_up(self, *, for_save: bool) -> None:
        """Decide between two updates, because the script is about to save or has ended."""
        if not self.may_warm_up:
            return
        comparable = not for_save or self._training.in_training_thread()
        if (resume := self._own_resume(comparable)) is not None:
            self._verifier.check_now(resume, comparable=comparable)
        if not self._decided:
            self._decide(for_save=for_save, may_refuse=for_save)

    def _close(self) -> None:
        self._decided = True
        self._training.protection.is_due = True
        self._verifier.own_resume = None

    def _confirm(self) -> None:
        self._resumed = True
        self._close()
        self._ledger.append("warmed-up")

    def _decide(self, *, for_save: bool = False, may_refuse: bool = True) -> None:
        """Conclude that the attempt has resumed or has started over. A later read changes nothing.

        One rank reports a start from the beginning. A rank that is about to save does so too, as it must not wait.
        """
        self.has_resumed()
        self._close()
        if self._unconfirmed is not None and (self._resumed or self._is_told_to_load):
            self._confirm()
            self._verifier.check_now(self._unconfirmed, comparable=self._training.in_training_thread())
        if self._resumed or (ignored := self._ignored_checkpoint()) is None:
            return
        self.started_over = True
        if for_save or self.checkpoints[ignored].rank % self._rank.world_size == self._rank.rank:
            if may_refuse:
                self._refusal = self.refusal_of_start_over(ignored) or self._handover.refusal_of_ignored()
            if self._refusal is not None:
                raise self._refusal
            self.not_resumed(ignored)

    def _ignored_checkpoint(self) -> Path | None:
        """Return the newest checkpoint that the script could have read. A copy of the best model comes last."""
        existing = [path for path in reversed(self.checkpoints) if path not in self._earlier or path.exists()]
        return min(existing, key=saves.named_best, default=None)

    def not_resumed(self, path: Path | str, advice: str = "") -> None:
        self._resumed = False
        self._decided = True
        self.checkpoints.clear()
        self._ledger.append("ignored")
        self._rank.report_risk(
            NOT_RESUMED,
            f"a restart began training without reading {path}, which an earlier attempt saved",
            f"{advice or self._handover.advice} Earlier checkpoints are kept in {self._preserved} before they "
            "are overwritten or deleted.",
        )

    def script_ended(self, error: BaseException | None) -> BaseException | None:
        """Return the error to report in place of `error`, if any; see `Handover.refusal`.

        A script that has read its checkpoint may end well, because no step was left.
        """
        succeeded = error is None or (isinstance(error, SystemExit) and not error.code)
        try:
            if self.stepped and succeeded:
                self.end_warm_up(for_save=False)
            elif self.stepped:
                may_be_the_load = self.may_warm_up and self._handover.has_another_value
                return self._handover.refusal(error, has_read=False) if may_be_the_load else None
            elif self.workers_have_stepped():
                return self._after_workers(error, succeeded=succeeded)
            else:
                return self._handover.refusal(error, has_read=self.has_resumed())
        except ResumeRiskError as fatal:
            return fatal
        return None

    # The script's workers, each of which decides for itself

    def workers_have_stepped(self) -> bool:
        if self.has_workers and not self._workers_stepped:
            self._workers_stepped = self.last_step_of_attempt() is not None
        return self._workers_stepped

    def last_step_of_attempt(self) -> int | None:
        """Return the last step that the ledger has of this attempt, or None if no process of it has trained yet."""
        return history.last_step(self._ledger.read(), self._rank.attempt)

    def follow_earlier_stage(self, step: int) -> None:
        """In a worker: other processes of this attempt have trained until `step`, and have made the decision."""
        self.has_resumed()
        self._close()
        self.checkpoints.clear()
        self._training.continue_after(max(step, self._training.step))

    def _after_workers(self, error: BaseException | None, *, succeeded: bool) -> BaseException | None:
        """Conclude for the workers, which do not see the end of the script."""
        events = {entry["event"] for entry in self._of_attempt()}
        if "option-failed" in events:
            return self._handover.refusal(error, has_read=False)
        if succeeded and self.awaits_read and events.isdisjoint({"read", "ignored"}):
            self._decide(may_refuse=False)
        return None
