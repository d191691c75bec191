"""Connects the parts that follow the checkpoints which a script writes itself. A Session's script is not tracked.

Together they record each *save*, which is all the files that the ranks write between two steps, and protect it from a
restart that does not resume from it. They share the ledger, from which later attempts learn of the saves.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats.script_saves import file_types, history, kept_files
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves import held_files
from zrun.restart.script_saves.appends import Appends, OpenOutputs
from zrun.restart.script_saves.earlier_output.output import EarlierOutput
from zrun.restart.script_saves.handover import Handover
from zrun.restart.script_saves.keeping import rescue_saves
from zrun.restart.script_saves.keeping.backups import Backups
from zrun.restart.script_saves.keeping.removed_saves import RemovedSaves
from zrun.restart.script_saves.keeping.session_saves import SessionSaves
from zrun.restart.script_saves.missed_files import add_missed_files
from zrun.restart.script_saves.operations import FileOperations
from zrun.restart.script_saves.overwrites import OverwriteWarning
from zrun.restart.script_saves.own_files import list_own_folders
from zrun.restart.script_saves.recording.recorder import SaveRecorder
from zrun.restart.script_saves.recording.uncounted_saves import UncountedSaves
from zrun.restart.script_saves.resumption.evidence import ResumeEvidence
from zrun.restart.script_saves.resumption.shell import Resumption
from zrun.restart.script_saves.save_to_pass import SaveToPass
from zrun.restart.script_saves.tracking_guard import TrackingGuard
from zrun.restart.verify.verification import verifier_of
from zrun.watch.process.file_events import FileEvent, Operation
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.training import training_of


@dataclass(slots=True)
class FinishedSaves:
    """The saves that the script has finished in this attempt. Only rank 0 counts them."""

    count: int = 0
    last_at: float = 0.0
    """The monotonic time at which the last one was seen to be finished."""
    interval_s: float = 0.0
    """The time between the last save and the one before."""


class Tracker:
    """Creates the parts that follow the script's saves, and tells them of its file operations and its progress.

    The hooks call `report` before each file operation, `before_update` before each update of the weights, and
    `step_counted` after each step.

    The parts run under `guard`, which turns an error into a warning, and under `paused`, so that their own file
    operations are not taken for the script's.
    """

    def __init__(self, rank: RankContext, ledger: Ledger, run_dir: Path) -> None:
        self.rank = rank
        self.ledger = ledger
        self.guard = TrackingGuard(rank, ledger, paused=self.paused, is_decided=self._is_resume_decided)
        self.entries = held_files.without_undone(ledger.read_earlier_attempts())
        """The ledger's entries of the earlier attempts, without the file operations that zrun has undone since."""
        with Guard("the check of the save in the script's cleanup", rank.warn):
            self.entries = rescue_saves.settle_earlier_rescue(rank, ledger, self.entries)
        self.has_job_stepped = any(entry["event"] in ("stepped", "session") for entry in self.entries)
        """An earlier attempt has taken a step."""
        self.earlier_files = history.existing_saved_files(self.entries)
        """The files of earlier attempts that this process has not replaced yet."""
        self.backups = Backups(rank, ledger, run_dir / kept_files.STORE)
        """Keeps earlier files that the script is about to overwrite or delete."""
        self._thread = threading.local()
        self._training = training_of(rank)
        verifier = verifier_of(rank)

        # The restart: giving the script its checkpoint, getting it through its set-up, and seeing whether it resumes.
        self.handover = Handover(rank, ledger, self.entries, self.backups.folder)
        """Passes a restarted script its checkpoint."""
        if any(entry["event"] == history.MISSED for entry in self.entries):
            add_files = partial(add_missed_files, self.handover.earlier_saves)
            self.earlier_files |= reads.read_or_fail_attempt("the script's checkpoint", add_files)
        # The evidence is which checkpoints this process and the others have read.
        evidence = ResumeEvidence(rank, ledger, self.handover, self.earlier_files)
        self.earlier_output_handler = EarlierOutput(rank, ledger, self.entries, self.handover, evidence.checkpoints)
        """Renames an output folder whose existence makes the set-up fail."""
        self.resumption = Resumption(rank, ledger, self.handover, evidence=evidence, output=self.earlier_output_handler)
        """Decides whether the script has loaded its checkpoint. It may first take a few steps, a *warm-up*."""

        # The check of the restored state and the count of steps both depend on what the script has loaded.
        verifier.follow_script_saves(evidence.references, self.resumption, self.paused)
        optimizer_steps_of(rank).follow_resume(self.resumption)
        self._uncounted_saves = UncountedSaves(rank, ledger, self.entries)
        """Follows the files of a script whose steps zrun cannot count."""
        self._training.protection_reporter.has_loaded = self._has_loaded

        # The training: recording the new saves, and protecting the earlier ones.
        self.ignored_dirs = _list_ignored_dirs(run_dir)
        """Directories that zrun itself writes to. A script may save elsewhere in the run directory."""
        self.recorder = SaveRecorder(
            rank, ledger, self.resumption, earlier=self.earlier_files, ignored=self.ignored_dirs
        )
        """Decides which new files belong to a save, and to that of which step."""
        self.finished_saves = FinishedSaves()
        self.session_saves = SessionSaves(rank, ledger, self.entries)
        """Takes the place of the other parts once a Session runs."""
        self._removed_saves = RemovedSaves(rank, ledger, self.entries)
        """Keeps the saves that a restarted script's set-up removes, so that they can be put back."""
        # This part updates `earlier_files` and the recorder's files as the script writes, renames and deletes.
        operations = FileOperations(
            rank,
            ledger,
            self.earlier_files,
            recorder=self.recorder,
            resumption=self.resumption,
            output=self.earlier_output_handler,
            backups=self.backups,
            removed=self._removed_saves,
        )

        self.appends = Appends(rank, operations.on_metrics_opened)
        """Reports the data files to which a restart would append the same rows."""
        self.save_to_pass = SaveToPass(rank, ledger, self.appends)
        self.open_outputs = OpenOutputs(rank, ledger, self.appends)
        self.open_outputs.warn_of_rerun(self.entries)
        self.listeners: list[Callable[[FileEvent], object]] = [
            self.earlier_output_handler.on_event,
            self.appends.on_event,
            self._uncounted_saves.on_event,
            OverwriteWarning(rank, ledger).on_event,
            operations.on_event,
            rescue_saves.RescueGuard(rank, ledger, self.recorder).on_event,
        ]
        """Called in order. One that may refuse an operation goes first, and one that moves its file away goes last."""
        self.failure_listeners: list[Callable[[Path], object]] = []
        """Called with the file of a `torch.save`, or of a save of safetensors, that has raised."""
        rank.join_listeners.append(partial(self._follow_join, evidence))

    def _follow_join(self, evidence: ResumeEvidence) -> None:
        """Point the parts at the run directory of the job that this task of srun has joined."""
        run_dir = Path(env.get(env.RUN_DIR))
        self.ledger.move_to(Path(env.get(env.ATTEMPT_DIR)).parent, self.rank.rank)
        evidence.references.move_to(self.ledger.node_dir, self.rank.rank)
        self.backups.folder = run_dir / kept_files.STORE
        self.handover.backup_dir = self.backups.folder
        self.ignored_dirs[:] = _list_ignored_dirs(run_dir)
        self.appends.own_dirs = list_own_folders()

    @property
    def is_tracking_thread(self) -> bool:
        """Whether to report this thread's file operations. A forked child, such as a loader worker, reports none."""
        return not (self._training.uses_session or self.rank.is_forked_child or self.guard.disabled or self.is_paused)

    @property
    def is_following_session(self) -> bool:
        """Whether to report this thread's file operations to `session_saves` instead."""
        return self._training.uses_session and not (self.rank.is_forked_child or self.is_paused)

    @property
    def is_paused(self) -> bool:
        return getattr(self._thread, "paused", False)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Ignore the file operations of this thread."""
        before = getattr(self._thread, "paused", False)
        self._thread.paused = True
        try:
            yield
        finally:
            self._thread.paused = before

    def report(self, event: FileEvent) -> None:
        """Pass on a file operation that is about to happen. Any thread may call this."""
        for listener in tuple(self.listeners):
            listener(event)
        # This may be the first append. After any other operation, the file may be about to change.
        if event.operation is Operation.EXTEND:
            self.save_to_pass.check()

    # The script's progress

    def set_up_passed(self) -> None:
        """End the set-up. Call it before zrun or a framework looks for a checkpoint, or else at the first update."""
        if not self.earlier_output_handler.is_set_up_over and self.is_tracking_thread:
            with self.guard, self.paused():
                self.earlier_output_handler.set_up_passed()

    def resumed_elsewhere(self) -> None:
        """Note that zrun has restored its own state, and put back the saves that the set-up has removed."""
        self.resumption.resumed_elsewhere()
        with self.guard, self.paused():
            if restored_paths := self._removed_saves.put_back(self._training.step):
                # These count as files of earlier attempts again. The ledger has what was known of them.
                files = history.existing_saved_files(held_files.without_undone(self.ledger.read()))
                self.earlier_files.update({path: files[path] for path in restored_paths if path in files})

    def resumed_inexactly(self, checkpoint: Path) -> None:
        """Note that a library resumes from this file of an earlier attempt, which is known to have other weights."""
        verifier_of(self.rank).expect_other_weights()
        if self.resumption.has_taken_step:
            # The script has repeated an earlier training, so zrun has concluded that it starts over. Yet this one may
            # replace its own saves.
            self.resumption.schedule_resume_check(checkpoint, reload=None)
            for path in [path for path in self.earlier_files if path.parent == checkpoint.parent]:
                del self.earlier_files[path]

    def before_update(self, optimizer: object) -> None:
        """End the set-up, follow a warm-up, and record which saves are finished."""
        if not self.earlier_output_handler.is_set_up_over:
            self.set_up_passed()
        if self.resumption.awaits_optimizer and optimizer is not None and self.is_tracking_thread:
            with self.guard, self.paused():
                self.resumption.before_first_update(optimizer)
        if self.resumption.needs_updates and self.is_tracking_thread:
            with self.guard, self.paused():
                self.resumption.before_update()

        # Say that the rank has saved after step 100. Once it has completed step 101, that save is finished, here and
        # on the ranks that it trains with. The entry "continued" records that.
        if not self.recorder.unfinished_save_steps:
            return
        for step in self.recorder.training_continues():
            self.recorder.unfinished_save_steps.discard(step)
            if self.is_tracking_thread:
                with self.guard, self.paused():
                    self.ledger.append("continued", step=step, at=time.time())

    def backward_counted(self, _passes: int) -> None:
        """Call after each backward pass before the first step."""
        if self.save_to_pass.is_due and self.is_tracking_thread:
            with self.guard, self.paused():
                self.save_to_pass.check()

    def step_counted(self, _step: int) -> None:
        """After the first step of this process, decide whether the script has resumed."""
        if not self.resumption.has_taken_step and self.is_tracking_thread:
            self.set_up_passed()
            with self.guard, self.paused():
                self.resumption.first_step()

    # The earlier attempts' files

    def drop_destroyed_files(self) -> None:
        """Neither expect the script to read a file that a fault has destroyed, nor preserve it."""
        for path in self.handover.report_destroyed_files():
            self.earlier_files.pop(path, None)
            self.resumption.checkpoints.pop(path, None)

    def can_resume(self) -> bool:
        """Return whether this node sees a complete checkpoint of an earlier attempt."""
        with self.paused():
            return any(
                file.kind is Kind.STATE and not file_types.is_temporary(path) and file_types.is_complete(path)
                for path, file in reversed(self.resumption.checkpoints.items())
            )

    def _is_resume_decided(self) -> bool:
        return self.resumption.has_taken_step and not self.resumption.may_warm_up

    def _has_loaded(self) -> bool | None:
        """Return whether this attempt has loaded the state of an earlier one, or None if that is unknown."""
        resumption = self.resumption
        if resumption.may_warm_up:
            return None  # the script may still load after its first few steps
        if self._training.uses_session:
            return None  # a Session reports its own resume
        if resumption.has_resumed() or resumption.has_resumed_unseen:
            return True
        # If a script without countable steps has read its earlier files, zrun cannot tell whether that was a resume.
        return None if self._uncounted_saves.were_read and not self._training.step else False

    def preserve(self, path: Path, attempt: int) -> Path:
        """Keep a copy of a file as `attempt` has left it, unless one exists. Return the copy's path. Raises OSError."""
        place = self.backups.place_of(path, attempt)
        # `locate` finds the file even if zrun has renamed its output folder.
        copy = kept_files.keep(self.earlier_output_handler.locate(path), [place], kept_files.copy)
        self.earlier_files.pop(path, None)
        return copy


def _list_ignored_dirs(run_dir: Path) -> list[Path]:
    run = RunFolder(run_dir.resolve())
    return [run.resume_audit_dir, run.batches]
