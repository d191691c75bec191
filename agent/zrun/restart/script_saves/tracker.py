"""Protects the checkpoints that a script writes itself from a restart that does not resume from them.

Until an attempt has read a checkpoint of an earlier attempt, those files are preserved before they are overwritten or
deleted. Earlier metrics files are preserved in any case. Scripts that use Session are not tracked.

resumption/ decides whether the attempt has resumed. The tracker also tells the verifier when the script saves.

The tracker writes the *ledger*, an append-only log in the run directory, from which later attempts learn of the saves.
A *save* is all the files that the ranks write between two steps. A save after step 100 may leave these events:

    made        the script creates out/step-100
    written     it writes out/step-100/model.tmp
    moved       it renames that to model.pt
    removed     it deletes out/step-50/model.pt
    continued   step 101 is complete, so this rank's save must be over

A file's `Kind` is STATE for training state, AUXILIARY for a file that accompanies a checkpoint, or OTHER. OTHER is 0,
so `if kind` asks whether the file is part of a save. `in_place` means that a file is about to be overwritten, rather
than unlinked, so that a hard link would not preserve it.
"""

import os
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from zrun.core.run_dir import RunFolder
from zrun.formats.checkpoint.manifest import CONTROL
from zrun.formats.script_saves import file_types, history, kept_files
from zrun.formats.script_saves.file_types import Holds, Kind
from zrun.formats.script_saves.history import SavedFile, SaveId
from zrun.formats.script_saves.kept_files import files_of
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves import shield, staging
from zrun.restart.script_saves.appends import Appends
from zrun.restart.script_saves.async_saves import AsyncSave, AsyncSaves
from zrun.restart.script_saves.earlier_output.output import EarlierOutput
from zrun.restart.script_saves.earlier_output.removed_saves import NOT_PRESERVED, RemovedSaves
from zrun.restart.script_saves.file_events import FileEvent, Operation
from zrun.restart.script_saves.handover import Handover
from zrun.restart.script_saves.last_healthy import LastHealthySave
from zrun.restart.script_saves.open_save import OpenSave
from zrun.restart.script_saves.resumption.evidence import ResumeEvidence
from zrun.restart.script_saves.resumption.shell import Resumption
from zrun.restart.script_saves.uncounted_saves import UncountedSaves
from zrun.restart.verify.verification import verifier_of
from zrun.watch.guard import Guard
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.training import training_of

_MAX_LOGS: Final = 100


@dataclass(slots=True)
class FinishedSaves:
    """The saves that the script has finished in this attempt. Only rank 0 counts them."""

    count: int = 0
    last_at: float = 0.0
    """The monotonic time at which the last one was seen to be finished."""
    interval_s: float = 0.0


class Tracker:
    """Passes the script's file operations to its `listeners`, of which it is one itself. Any thread may report one.

    The files of an extra save that is written under a hidden name are recorded under their final names.

    It also owns the other parts that follow the script's files:

        handover     passes a restarted script its checkpoint
        resumption   decides whether the script has loaded it
        output       renames an output folder whose existence makes the set-up fail
        appends      reports the data files to which a restart would append the same rows
        open_save    shows the agent that a save is in progress

    An operation is reported just before it happens, so the file that it destroys can still be backed up:

        _protect             an earlier attempt's log, or its save unless this attempt has resumed
        _keep_for_restore    a save that the set-up deletes; it moves back if zrun then restores its own state
        _keep_last_healthy   the last save with a finite loss, while the loss is not finite
    """

    def __init__(self, rank: RankContext, ledger: Ledger, run_dir: Path) -> None:
        self.rank = rank
        self.ledger = ledger
        self.guard = Guard("checkpoint tracking", rank.warn)
        self.appends = Appends(rank, ledger, self._opens_metrics)
        self.entries = shield.without_undone(ledger.earlier())
        self.appends.warn_of_rerun(self.entries)
        self.earlier = history.replay(self.entries)
        """The files of earlier attempts that this process has not replaced yet."""
        self._written: dict[Path, SaveId | None] = {}
        """The files that this process has saved, each with its save if the weights in it are known."""
        self._logged: set[Path] = set()
        self._original_paths: dict[Path, Path] = {}
        """The first paths of renamed files.

        Backups use these, because a rotation gives several files the same name in turn.
        """
        self._workdir = Path.cwd()
        self._backup_dir = run_dir / kept_files.STORE
        self._last_healthy = LastHealthySave(rank, self._backup_dir)
        self._announced: set[str] = set()
        self._thread = threading.local()
        self._training = training_of(rank)
        self._verifier = verifier_of(rank)

        self.handover = Handover(rank, ledger, self.entries, self._backup_dir)
        evidence = ResumeEvidence(rank, ledger, self.handover, self.earlier)
        self._checkpoints = evidence.checkpoints
        self.output = EarlierOutput(rank, ledger, self.entries, self.handover, self._checkpoints)
        self.resumption = Resumption(rank, ledger, self.handover, evidence=evidence, output=self.output)
        self._verifier.follow_script_saves(evidence.references, self.resumption, self.paused)
        optimizer_steps_of(rank).follow_resume(self.resumption)

        self._uncounted = UncountedSaves(rank, ledger, self.entries)
        self._training.protection.has_loaded = self._has_loaded
        self._removed = RemovedSaves(rank, ledger, self.entries)
        self._async_saves = AsyncSaves()
        self.open_save = OpenSave(rank)
        self.finished_saves = FinishedSaves()
        self.listeners: list[Callable[[FileEvent], object]] = [
            self.output.on_event,
            self.appends.on_event,
            self._uncounted.on_event,
            self._track,
        ]
        """Called in order. One that may refuse an operation goes first, and one that moves its file away goes last."""
        run = RunFolder(run_dir.resolve())
        self.ignored = [run.audit, run.batches]
        """Directories that zrun itself writes to. A script may save elsewhere in the run directory."""
        self._open_save_steps: set[int] = set()
        """The steps after which this rank has written something, until it has completed another one."""
        self._state_folder: Path | None = None
        """The folder of the save in progress. Other files that appear there may belong to it."""

    @property
    def active(self) -> bool:
        is_paused = getattr(self._thread, "paused", False)
        return not (self._training.uses_session or self.rank.child or self.guard.disabled or is_paused)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Ignore the file operations of this thread."""
        before = getattr(self._thread, "paused", False)
        self._thread.paused = True
        try:
            yield
        finally:
            self._thread.paused = before

    def can_resume(self) -> bool:
        """Return whether this node sees a complete checkpoint of an earlier attempt."""
        with self.paused():
            return any(
                file.kind is Kind.STATE and not file_types.is_temporary(path) and file_types.is_complete(path)
                for path, file in reversed(self._checkpoints.items())
            )

    def _has_loaded(self) -> bool | None:
        """Return whether this attempt has loaded the state of an earlier one, or None if that is unknown."""
        resumption = self.resumption
        if resumption.may_warm_up or self._training.uses_session:  # a Session reports its own resume
            return None
        if resumption.has_resumed():
            return True
        return None if self._uncounted.were_read and not self._training.step else False

    # File operations

    def report(self, event: FileEvent) -> None:
        for listener in tuple(self.listeners):
            listener(event)

    def _track(self, event: FileEvent) -> None:
        if event.operation is Operation.READ and self.resumption.awaits_read:
            self.resumption.read(self.output.home_of(event.path), event.path)
        elif event.operation is Operation.WRITE:
            path = staging.final_name(event.path)
            self._write(path, event.kind or file_types.kind_of_name(path), event.holds)
        elif event.operation is Operation.MAKE_FOLDER:
            self._make_folder(staging.final_name(event.path))
        elif (event.is_removal or event.target) and self._is_housekeeping(event.target or event.path):
            pass  # a read error in a checkpoint that zrun prunes must not end the tracking
        elif event.target is not None:
            self._move(event.path, event.target)
        elif event.changes():
            self._remove(event.path)

    def _is_housekeeping(self, path: Path) -> bool:
        return any(path.is_relative_to(directory / CONTROL) for directory in self.ignored)

    def _make_folder(self, path: Path) -> None:
        """Record a new folder that is named like a save.

        A save may be cut off before its first file, and a script may take its empty directory for a checkpoint.
        """
        is_named_like_save = re.search(r"\d", path.name) or file_types.is_named_checkpoint(path)
        is_new = self.resumption.stepped and self._is_tracked(path) and not path.exists()
        if is_named_like_save and is_new and not file_types.is_temporary(path):
            self._enter_in_save("made", path)

    def _write(self, path: Path, kind: Kind, holds: Holds | None) -> None:
        if kind is Kind.STATE and self._is_tracked(path):
            self.resumption.before_save()
        previous = self.earlier.get(path)
        self._keep_last_healthy(path, in_place=True)
        self._protect(path, path, in_place=True)
        self._record(path, kind or (previous.kind if previous else kind), known=previous is not None, holds=holds)

    def _opens_metrics(self, event: FileEvent) -> None:
        """Record a metrics file that the script writes, so that a restart preserves it, unless it is read back.

        A file that the script reads back is its input, or else the script keeps the old rows itself.
        """
        path = event.path
        writes = event.flags & (os.O_TRUNC | os.O_APPEND)
        earlier_file = self.earlier.get(path)
        is_earlier_log = earlier_file is not None and not earlier_file.kind
        if not writes and (path in self._logged or is_earlier_log):
            self._logged.discard(path)
            self.earlier.pop(path, None)
            self.ledger.append("removed", path=str(path))
        elif writes and path not in self._logged and path not in self._written and len(self._logged) < _MAX_LOGS:
            self._logged.add(path)
            self.ledger.append("logged", path=str(path))

    def _move(self, source: Path, target: Path) -> None:
        replaces_earlier_file = target in self.earlier
        if source.is_dir():
            self._make_folder(staging.final_name(target))
        self._keep_last_healthy(target, in_place=False)
        self._protect(target, target, in_place=False)
        if _is_occupied_folder(target):  # the rename is bound to fail, so the files stay where they are
            return

        for file in files_of(source):
            path = staging.final_name(file)
            new_path = staging.final_name(target / file.relative_to(source))
            if path in self.earlier:
                self.earlier[new_path] = self.earlier.pop(path)
                self._original_paths[new_path] = self._original_paths.pop(path, path)
                if path in self._checkpoints:
                    self._checkpoints[new_path] = self._checkpoints.pop(path)
            elif path in self._written:
                self._written[new_path] = self._written.pop(path)
            else:  # written under a temporary name, or by another rank
                self._record(new_path, file_types.kind_of_name(new_path), known=replaces_earlier_file)
                continue
            self.ledger.append(
                "moved", path=str(path), target=str(new_path), step=self._step_of(new_path), new=not new_path.exists()
            )

    def _remove(self, root: Path) -> None:
        self._keep_last_healthy(root, in_place=False)
        may_be_put_back = self._removed.is_watching and not self.resumption.stepped
        if not self.earlier and not self._written:
            return

        for path in map(staging.final_name, files_of(root)):
            if may_be_put_back and self._keep_for_restore(path, root):
                continue
            if path in self.earlier or path in self._written:
                self._protect(path, root, in_place=False)
                self._written.pop(path, None)
                self.ledger.append("removed", path=str(path), step=self._training.step)

    def _keep_for_restore(self, path: Path, root: Path) -> bool:
        """Keep a file that the set-up removes, if it is part of a save. Return whether it is."""
        file = self.earlier.get(path) or self._removed.find_neighbour(path)
        if file is None or not file.kind:
            return False
        if path in self._written or self._removed.has(path) or not path.is_file():
            return False

        if self.earlier.pop(path, None) is not None:
            self.ledger.append("removed", path=str(path), step=self._training.step, in_set_up=True)
        place = self._keep(path, file, root, "is being removed by the script's set-up", in_place=False)
        if place is not None:
            self._removed.kept(path, place, file)
        return True

    def _record(self, path: Path, kind: Kind, *, known: bool, holds: Holds | None = None) -> None:
        """Enter a file in the ledger if it is part of a save. It is `known` if an earlier attempt has saved it too."""
        if not self._is_tracked(path):
            return
        if not kind and path.parent == self._state_folder and file_types.may_accompany(path):
            kind = Kind.AUXILIARY

        has_trained = self.resumption.stepped or (kind is Kind.STATE and self.resumption.workers_have_stepped())
        # Before the training, a script also writes caches and converted data, which are no saves.
        may_be_save = has_trained or known or (kind is Kind.STATE and file_types.is_named_checkpoint(path))
        if not kind or not may_be_save:
            return

        async_save = self._find_async_save(path)
        save = async_save.id if async_save else self._current_save()
        self._written[path] = save
        is_new = not path.exists()
        self._enter_in_save("written", path, kind=kind, setup=not has_trained, save=save, new=is_new, holds=holds)

        if async_save is not None:
            async_save.has_files = True
        elif save is not None and self.resumption.stepped and kind is Kind.STATE:
            self._state_folder = path.parent
            self._record_weights(save)
        if self._state_folder is not None:
            self.open_save.file_opened()

    def _record_weights(self, save: SaveId) -> None:
        self._verifier.saving(save, self._saves_with_files())

    def _saves_with_files(self) -> Iterator[SaveId]:
        yield from self._async_saves.ids()
        yield from filter(None, tuple(self._written.values()))  # a copy, because another thread may be writing

    def _find_async_save(self, path: Path) -> AsyncSave | None:
        """Return the running `async_save` that writes this file. The training thread writes for none."""
        return None if self._training.in_training_thread() else self._async_saves.find(path)

    def _step_of(self, path: Path) -> int:
        async_save = self._find_async_save(path)
        return async_save.id.step if async_save else self._training.step

    def _is_tracked(self, path: Path) -> bool:
        staged = staging.current()
        is_scratch = staged is not None and path.is_relative_to(staged.folder)
        return not is_scratch and not any(map(path.is_relative_to, self.ignored))

    def _enter_in_save(self, event: str, path: Path, **fields: Any) -> None:
        step = self._step_of(path)
        self._open_save_steps.add(step)
        self.ledger.append(event, path=str(path), step=step, **fields)

    def before_update(self, _optimizer: object) -> None:
        """End the set-up, follow a warm-up, and record which saves the training has continued from.

        A rank that has completed another step has finished its save, and so have those that it trains with.
        """
        if not self.output.is_over:
            self.set_up_passed()
        if self.resumption.needs_updates and self.active:
            with self.guard, self.paused():
                self.resumption.before_update()

        if not self._open_save_steps:
            return
        self._state_folder = None
        self.open_save.training_continues()
        steps_being_written = {save.step for save in self._async_saves.ids()}
        for step in sorted(step for step in self._open_save_steps - steps_being_written if step < self._training.step):
            self._open_save_steps.discard(step)
            if self.active:
                with self.guard, self.paused():
                    self.ledger.append("continued", step=step)

    def _current_save(self) -> SaveId | None:
        """Return the save whose weights a file written now would hold, or None if that is unknown."""
        if not self.resumption.stepped:  # it has the weights that the script has just loaded
            return self.resumption.loaded_save
        return SaveId(self.rank.attempt, self._training.step) if self._training.in_training_thread() else None

    # dcp.async_save

    def begin_async_save(self, folder: Path) -> AsyncSave | None:
        """Call before the state is staged. Returns None if the save is not followed."""
        if not (self.resumption.stepped and self._training.in_training_thread() and self._is_tracked(folder)):
            return None
        self.resumption.before_save()
        save = self._async_saves.begin(SaveId(self.rank.attempt, self._training.step), folder)
        self._make_folder(folder)
        self._record_weights(save.id)
        return save

    def end_async_save(self, save: AsyncSave, *, succeeded: bool) -> None:
        """Call from any thread. The files that another process has written are recorded only now."""
        try:
            if not succeeded:
                self._open_save_steps.discard(save.id.step)  # so that it never counts as finished
            elif not save.has_files and self.rank.rank == 0:
                for path in sorted(files_of(save.folder)):
                    self.earlier.pop(path, None)
                    self._record(path, file_types.kind_of_name(path), known=False)
            elif not save.has_files:
                # The verifier deletes its sample of a save that has no file in `_written`, so enter one.
                self._written[save.folder / ".metadata"] = save.id
        finally:
            self._async_saves.end(save)

    # Resuming

    def set_up_passed(self) -> None:
        """Call before zrun or a framework looks for a checkpoint to resume from. The first update counts too."""
        if not self.output.is_over and self.active:
            with self.guard, self.paused():
                self.output.set_up_passed()

    def resumed_elsewhere(self) -> None:
        """Note that zrun has restored its own state, and put back the saves that the set-up has removed."""
        self.resumption.resumed_elsewhere()
        with self.guard, self.paused():
            if returned := self._removed.put_back(self._training.step):
                files = history.replay(shield.without_undone(self.ledger.read()))
                self.earlier.update({path: files[path] for path in returned if path in files})

    def step_counted(self, _step: int) -> None:
        """After the first step of this process, decide whether the script has resumed."""
        if not self.resumption.stepped and self.active:
            self.set_up_passed()
            with self.guard, self.paused():
                self.resumption.first_step()

    # Protection

    def preserve(self, path: Path, attempt: int) -> Path:
        """Copy a file as that attempt has left it, unless it has a copy, and return that. Raises OSError."""
        place = self._backup_dir / kept_files.name_in(attempt, path, self._workdir)
        copy = kept_files.keep(self.output.locate(path), [place], kept_files.copy)
        self.earlier.pop(path, None)
        return copy

    def _keep_last_healthy(self, root: Path, *, in_place: bool) -> None:
        """While the loss is not finite, preserve the last save from before that, if the operation would destroy it."""
        if self._last_healthy.is_needed and self._is_tracked(root):
            saves = {path: file.save for path, file in self.earlier.items()} | self._written
            self._last_healthy.protect(files_of(root), root, saves, in_place=in_place)

    def _protect(self, path: Path, root: Path, *, in_place: bool) -> None:
        """Preserve an earlier file that is about to be lost, unless it is of a save and the script has resumed.

        `root` is the file or directory that the operation destroys.
        """
        if path in self._checkpoints:
            self.resumption.before_save()
        file = self.earlier.pop(path, None)
        if file is None or not path.is_file() or (file.kind and self.resumption.has_resumed()):
            return
        fate = "was never loaded, and the script is deleting or replacing it" if file.kind else "is being replaced"
        self._keep(path, file, root, fate, in_place=in_place)

    def _keep(self, path: Path, file: SavedFile, root: Path, fate: str, *, in_place: bool) -> Path | None:
        """Keep an earlier attempt's file in the store, and return its place."""
        name = kept_files.name_in(file.attempt, self._original_paths.pop(path, path), self._workdir)
        targets = kept_files.places(self._backup_dir, name, root.parent)
        try:
            backup = kept_files.keep(path, targets, *kept_files.means_against(in_place=in_place))
        except OSError as error:
            if not file.kind:
                return None
            self.rank.report_risk(
                NOT_PRESERVED,
                f"{path} of attempt {file.attempt} is being replaced and could not be preserved: {error}",
                "Free some disk space. Set checkpoint.strict to stop the job before a checkpoint is lost.",
            )
            return None
        if fate not in self._announced or backup != targets[0]:
            self._announced.add(fate)
            self.rank.warn(f"{path} of attempt {file.attempt} {fate}. It is preserved as {backup}")
        return backup


def _is_occupied_folder(path: Path) -> bool:
    try:
        return path.is_dir() and not path.is_symlink() and any(path.iterdir())
    except OSError:
        return False
