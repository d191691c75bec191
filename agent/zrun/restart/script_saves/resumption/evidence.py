"""Looks up what shows whether the script has resumed: the reads of all ranks, and the saves of earlier attempts.

Say that attempt 1 writes out/100/model.pt and out/100/optimizer.pt after step 100. Together these files are one *save*,
SaveId(attempt=1, step=100). Its *reference* is a sample of the weights, with which a load can be confirmed. Attempt 2
may then add these events to the ledger, to which all ranks append:

    resumed     a process has read one of the files before its first step, which counts as a load
    read        it has read one after its first step, which proves nothing yet
    warmed-up   such a late read has turned out to be a load
"""

from pathlib import Path

from zrun.core.storage import reads
from zrun.formats.script_saves import file_types, history, saves
from zrun.formats.script_saves.history import Files, SavedFile, SaveId
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.restart.script_saves.handover import Handover
from zrun.restart.verify.references import References
from zrun.restart.verify.resume import Resume
from zrun.watch.rank.context import RankContext


class ResumeEvidence:
    """Writes this process's reads of checkpoints to the ledger, and finds those of the other processes there."""

    def __init__(self, rank: RankContext, ledger: Ledger, handover: Handover, earlier: Files) -> None:
        self.checkpoints = history.checkpoints(earlier)
        """Earlier attempts' checkpoint files by path, oldest first. A resume has to read one of them."""
        self.references = References(ledger.node_dir, rank.rank)
        self.held_paths: set[Path] = set()
        """The files that zrun has kept before the script's start. A shell may have deleted them since."""
        self.has_read_lookalike = False
        """The script was given a checkpoint, and has read another file that is named like this job's checkpoints."""

        self._rank = rank
        self._ledger = ledger
        self._handover = handover
        """Knows which checkpoint zrun has passed to the script, as with `--resume out/100`."""
        self._earlier_files = earlier
        """All files of earlier attempts by path, oldest first, including logs.

        When the script replaces or deletes a file, the tracker drops it from here, but not from `checkpoints`.
        """
        self._name_patterns = {saves.pattern(path.name) for path in self.checkpoints}
        self._replaceable_saves = {file.save for file in earlier.values() if file.may_be_replaced}
        """The saves whose files may hold a later one, which zrun has not seen."""
        self._saves_read: set[SaveId | None] = set()
        """The saves that this process has read.

        A file has None for its SaveId if zrun cannot tell which weights it holds, as after a write in the background.
        """
        self._background_step = 0
        """The highest step among the files without a SaveId that this process has read."""

    # How the script was started

    @property
    def is_told_to_load(self) -> bool:
        """Whether zrun has passed the script a checkpoint, or the user's `restart.args` are meant to make it resume."""
        return self._handover.passed_checkpoint is not None or bool(self._rank.settings.restart_args)

    @property
    def is_chosen_by_zrun(self) -> bool:
        """Whether zrun has filled in the script's resume option by itself, so that wrong weights must end the job.

        This is False in a worker that the script has spawned. Workers may share their weights, so a difference proves
        nothing.
        """
        return self._has_filled_option and not self._rank.is_spawned_worker

    @property
    def _has_filled_option(self) -> bool:
        return self._handover.passed_checkpoint is not None and not self._rank.settings.restart_args

    # The reads of this process

    def record_read(self, path: Path, place: Path, *, has_stepped: bool) -> bool:
        """Record that the script has read a file. Return True if it is complete, and the first that it read of a save.

        `path` is where the file was saved. It is now at `place`, which differs while zrun has renamed its folder.
        """
        file = self._earlier_files.get(path) if path in self.checkpoints else None
        if file is None:  # it is no earlier attempt's checkpoint, or the script has replaced it since
            if self._handover.passed_checkpoint is not None and saves.pattern(path.name) in self._name_patterns:
                self.has_read_lookalike = True
            return False
        if not self._is_of_unread_save(file):  # such as optimizer.pt after model.pt: a save is recorded once
            return False
        if not file_types.is_complete(place):  # the script cannot resume from a file whose write was cut off
            return False

        if file.save is None:
            self._background_step = file.step
        self._saves_read.add(file.save)
        self._ledger.append("read" if has_stepped else "resumed", path=str(path), save=file.save, saved_step=file.step)
        return True

    def _is_of_unread_save(self, file: SavedFile) -> bool:
        if file.save not in self._saves_read:
            return True
        # Among files without a SaveId, only a higher step shows that this is another save.
        return file.save is None and file.step > self._background_step

    @property
    def newest_save_read(self) -> SaveId | None:
        return max(filter(None, self._saves_read), default=None)

    # The reads of all processes

    def events_of_attempt(self) -> set[str]:
        return {entry["event"] for entry in self._ledger.read_attempt()}

    def has_any_rank_loaded(self) -> bool:
        return not self.events_of_attempt().isdisjoint({"resumed", "warmed-up"})

    def saves_read_by_any_rank(self) -> dict[SaveId | None, str]:
        """Return the saves that were read, each with one of its files."""
        return {history.save_of(entry): entry.get("path", "") for entry in self._reads_of_attempt()}

    def has_read_replaceable_file(self) -> bool:
        """Return whether any rank has read a checkpoint that may be newer than the ledger says."""
        files = (self.checkpoints.get(Path(entry.get("path", ""))) for entry in self._reads_of_attempt())
        return any(file.may_be_replaced for file in files if file is not None)

    def newest_step_read(self) -> int | None:
        """Return the step of the newest save that was read, or None if the nodes could disagree about it."""
        step: int = max((entry.get("saved_step", 0) for entry in self._reads_of_attempt()), default=0)
        attempts = {file.attempt for file in self.checkpoints.values() if file.step == step}
        # `is_shared` says that all nodes see the same ledger of an attempt, and so come to the same answer.
        if attempts and all(map(self._handover.is_shared, attempts)):
            return step
        return None

    def furthest_read(self) -> tuple[SaveId, Path] | None:
        """Return the save with the highest step among those that were read, with one of its files."""
        saves_read = []
        for entry in self._reads_of_attempt():
            if "path" in entry:
                path = Path(entry["path"])
                attempt = self.checkpoints[path].attempt if path in self.checkpoints else self._rank.attempt
                saves_read.append((history.save_of(entry) or SaveId(attempt, entry.get("saved_step", 0)), path))
        return max(saves_read, key=lambda read: (read[0].step, read[0].attempt), default=None)

    def _reads_of_attempt(self) -> list[Entry]:
        return [entry for entry in self._ledger.read_attempt() if entry["event"] in {"resumed", "read"}]

    # The saves of earlier attempts

    def newest_save_in(self, checkpoint: Path) -> SaveId | None:
        """Return the save of the newest file at or below `checkpoint`, which may be a file or a folder."""
        save_ids = [
            file.save for path, file in self._earlier_files.items() if file.save and path.is_relative_to(checkpoint)
        ]
        return save_ids[-1] if save_ids else None

    def describe_resume(self, source: str, save_ids: list[SaveId], *, by_zrun: bool, after_warm_up: bool) -> Resume:
        """Return a resume from one of these saves, with the references that the verifier can compare it with."""
        # If several trainings ran at once, their SaveIds coincide, so a reference may be another training's. The
        # weights are then compared with none, nor are they with a save that may have been replaced.
        if self._handover.has_mixed_saves or not self._replaceable_saves.isdisjoint(save_ids):
            save_ids = []
        candidates = {save: reference for save in save_ids if (reference := self.references.read(save))}
        shared = all(self._handover.is_shared(save.attempt) for save in candidates)
        return Resume(
            source,
            candidates,
            is_caused_by_zrun=by_zrun,
            has_filled_option=self._has_filled_option,
            has_shared_references=shared,
            after_warm_up=after_warm_up,
        )

    def may_load_later(self) -> bool:
        """Whether it is worth waiting for a load, although the script has not loaded anything yet.

        A checkpoint must still exist. The script must also have been told to load one, or else zrun must have a
        reference with which it could confirm a late load.
        """
        remaining_saves = {file.save for path, file in self.checkpoints.items() if path in self._earlier_files}
        if not remaining_saves:
            return False
        newest_first = sorted(filter(None, remaining_saves), reverse=True)
        return self.is_told_to_load or any(map(self.references.read, newest_first))

    def find_ignored_checkpoint(self) -> Path | None:
        """Return the newest checkpoint that the script could have read."""
        if self._handover.has_lost_checkpoint:
            return None
        newest_first = []
        for path in reversed(self.checkpoints):
            # A file that this attempt has replaced or deleted was still there when the script could have resumed.
            is_replaced_or_deleted = path not in self._earlier_files or path in self.held_paths
            # A script that takes steps has written an early file to prepare its training, and not as a checkpoint.
            if not self.checkpoints[path].is_early and (is_replaced_or_deleted or _is_usable(path)):
                newest_first.append(path)
        # `min` takes the first path whose file and folder are not named like `best`. Such a copy is the last resort.
        return min(newest_first, key=saves.named_best, default=None)


def _is_usable(path: Path) -> bool:
    """A script is right to ignore the temporary file of a save that has failed."""
    return file_types.is_complete(path) if file_types.is_temporary(path) else reads.exists(path)
