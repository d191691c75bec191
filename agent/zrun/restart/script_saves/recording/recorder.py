"""Records this process's saves in the ledger, from which later attempts learn of them.

A *save* is all the files that the ranks write between two steps. For one after step 100, the ledger may get the event
`made` for the folder out/step-100, and `written` for each file in it.

A file's `Kind` is STATE for training state, AUXILIARY for a file that accompanies a checkpoint, or OTHER. OTHER is 0,
so `if kind` asks whether the file can be part of a save.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from zrun.core.storage import reads
from zrun.formats.script_saves import file_types
from zrun.formats.script_saves.file_types import Holds, Kind
from zrun.formats.script_saves.history import Files, SaveId
from zrun.formats.script_saves.kept_files import files_of
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves import repeated_training, staging
from zrun.restart.script_saves.recording.async_saves import AsyncSave, AsyncSaves
from zrun.restart.script_saves.recording.early_saves import EarlySaves
from zrun.restart.script_saves.recording.open_save import OpenSave
from zrun.restart.script_saves.resumption.shell import Resumption
from zrun.restart.verify.verification import verifier_of
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of


class SaveRecorder:
    """Decides which new files and folders belong to a save, and to that of which step. Any thread may call it.

    `resumption` knows whether the script has taken a step yet, and which save it has loaded.
    """

    def __init__(
        self, rank: RankContext, ledger: Ledger, resumption: Resumption, *, earlier: Files, ignored: list[Path]
    ) -> None:
        self.save_ids_by_path: dict[Path, SaveId | None] = {}
        """For each file that this process has saved, the attempt and step of its weights, or None if unknown."""
        self.unfinished_save_steps: set[int] = set()
        """A save after step 100 stays in here at least until step 101 is complete."""
        self.contents_of_shards: dict[Path, Holds] = {}
        """What torch.distributed.checkpoint is saving at the moment, by folder."""
        self._buffers: list[tuple[int, Holds | None]] = []
        self._buffers_step = 0
        self.open_save = OpenSave(rank)
        """Shows the agent that a save is in progress."""
        self._state_folder: Path | None = None
        """The folder of the save in progress. Other files that appear there may belong to it."""
        self._async_saves = AsyncSaves()
        self.early_saves = EarlySaves(rank, ledger)
        """Knows what a script without a torch optimizer has saved."""

        self._rank = rank
        self._ledger = ledger
        self._resumption = resumption
        self._earlier = earlier
        """The files of earlier attempts that this process has not replaced yet."""
        self.ignored_dirs = ignored
        """The directories that zrun itself writes to."""
        self._training = training_of(rank)
        self._verifier = verifier_of(rank)

    def is_tracked(self, path: Path) -> bool:
        """Return False for zrun's own directories, and for the hidden folder in which an extra save is staged."""
        staged = staging.current()
        is_scratch = staged is not None and path.is_relative_to(staged.folder)
        return not is_scratch and not any(map(path.is_relative_to, self.ignored_dirs))

    def record_folder(self, path: Path) -> None:
        """Record a new folder that is named like a save.

        A save may be cut off before its first file, and a script may take its empty directory for a checkpoint.
        """
        is_named_like_save = re.search(r"\d", path.name) or file_types.is_named_checkpoint(path)
        is_training = self._resumption.has_taken_step or self.early_saves.passes
        is_new = is_training and self.is_tracked(path) and not reads.exists(path)
        if not is_named_like_save or not is_new or file_types.is_temporary(path):
            return
        if self._resumption.has_taken_step:
            self._enter_in_save("made", path)
        else:
            self.early_saves.record_folder(path)

    def record_file(
        self, path: Path, kind: Kind, *, known: bool, holds: Holds | None = None, is_serialized: bool = False
    ) -> None:
        """Enter a file in the ledger if it is part of a save.

        It is `known` if an earlier attempt has saved it too. `holds` says whether it has weights or optimizer state.
        It `is_serialized` if `torch.save` or safetensors writes it.
        """
        if not self.is_tracked(path):
            return
        # A file that means nothing by itself may still belong to the checkpoint beside which it is written.
        if not kind and path.parent == self._state_folder and file_types.may_accompany(path):
            kind = Kind.AUXILIARY

        # A process without steps of its own may save what its workers have trained, as after `mp.spawn`.
        has_trained = self._resumption.has_taken_step or (
            kind is Kind.STATE and self._resumption.workers_have_stepped()
        )
        # Before the training, a script also writes caches and converted data, which are no saves.
        may_be_save = has_trained or known or (kind is Kind.STATE and file_types.is_named_checkpoint(path))
        passes = 0 if has_trained else self.early_saves.passes
        if passes and not may_be_save and (is_serialized or kind is Kind.STATE):
            early_kind = self.early_saves.admit(kind, len(self.save_ids_by_path))
            if early_kind is None:
                return
            kind = early_kind
        elif not kind or not may_be_save:
            return

        if path.suffix == ".distcp":
            holds = self.contents_of_shards.get(path.parent)
        async_save = self._find_async_save(path)
        save = async_save.id if async_save else self._current_save()
        self.save_ids_by_path[path] = save
        fields = {"kind": kind, "setup": not has_trained, "save": save, "new": not reads.exists(path), "holds": holds}
        self._enter_in_save("written", path, **fields, **({"passes": passes} if passes else {}))

        if async_save is not None:
            async_save.has_files = True
        elif save is not None and self._resumption.has_taken_step and kind is Kind.STATE:
            # The training thread is writing its current state, so an ordinary save is in progress in this folder.
            self._state_folder = path.parent
            self._record_weights(save)
            repeated_training.note_save(self._rank, self._ledger, save.step)
        if self._state_folder is not None:
            self.open_save.file_opened()

    @property
    def buffers(self) -> list[tuple[int, Holds | None]]:
        """The size and the contents of what `torch.save` has written into memory since the last step."""
        if self._buffers_step != self._training.step:
            self._buffers_step = self._training.step
            self._buffers = []
        return self._buffers

    def contents_of_copy(self, file: Path) -> Holds | None:
        """Return what a complete file holds, if it has the exact size of one of the `buffers`."""
        try:
            return dict(self.buffers).get(file.stat().st_size) if self.buffers else None
        except OSError:
            return None

    def _current_save(self) -> SaveId | None:
        """Return the save whose weights a file written now would hold, or None if that is unknown."""
        if not self._resumption.has_taken_step:  # it has the weights that the script has just loaded
            return self._resumption.loaded_save
        # Another thread may be writing a copy of the weights from any earlier step.
        return SaveId(self._rank.attempt, self._training.step) if self._training.in_training_thread() else None

    def _enter_in_save(self, event: str, path: Path, **fields: Any) -> None:
        step = self.step_of(path)
        self.unfinished_save_steps.add(step)
        self._ledger.append(event, path=str(path), step=step, **fields)

    def _record_weights(self, save: SaveId) -> None:
        """Have the verifier sample the weights, with which it checks a later resume from this save."""
        self._verifier.record_save(save, self._saves_with_files())

    def _saves_with_files(self) -> Iterator[SaveId]:
        yield from self._async_saves.ids()
        yield from filter(None, tuple(self.save_ids_by_path.values()))  # a copy, because another thread may be writing

    def training_continues(self) -> list[int]:
        """End the save in progress, and return those of the `unfinished_save_steps` whose saves must be over by now."""
        self._state_folder = None
        self.open_save.training_continues()
        steps_being_written = {save.step for save in self._async_saves.ids()}
        return sorted(step for step in self.unfinished_save_steps - steps_being_written if step < self._training.step)

    # The files of `dcp.async_save` belong to the step of the call, however late they are written.

    def begin_async_save(self, folder: Path) -> AsyncSave | None:
        """Call before the state is staged. Returns None if the save is not followed, and its files get no fixed step.

        The step of the weights is certain only after the first step, and only in the training thread.
        """
        if not (self._resumption.has_taken_step and self._training.in_training_thread() and self.is_tracked(folder)):
            return None
        self._resumption.before_save()
        save = self._async_saves.begin(SaveId(self._rank.attempt, self._training.step), folder)
        self.record_folder(folder)
        self._record_weights(save.id)
        repeated_training.note_save(self._rank, self._ledger, save.id.step)
        return save

    def end_async_save(self, save: AsyncSave, *, succeeded: bool) -> None:
        """Finish the record of an `async_save`. Any thread may call this.

        If torch has written it in a separate process, `record_file` has seen nothing, and `has_files` is false. Rank 0
        then records all files of the folder, on behalf of all ranks.
        """
        try:
            if not succeeded:
                self.unfinished_save_steps.discard(save.id.step)  # so that it never counts as finished
            elif not save.has_files and self._rank.rank == 0:
                for path in sorted(files_of(save.folder)):
                    self._earlier.pop(path, None)
                    self.record_file(path, file_types.kind_of_name(path), known=False)
            elif not save.has_files:
                # The verifier deletes its sample of a save that has no file in `save_ids_by_path`, so enter one.
                self.save_ids_by_path[save.folder / ".metadata"] = save.id
        finally:
            self._async_saves.end(save)

    def _find_async_save(self, path: Path) -> AsyncSave | None:
        """Return the running `async_save` that writes this file. The training thread writes for none."""
        return None if self._training.in_training_thread() else self._async_saves.find(path)

    def step_of(self, path: Path) -> int:
        async_save = self._find_async_save(path)
        return async_save.id.step if async_save else self._training.step
