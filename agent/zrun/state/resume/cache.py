"""Treats the checkpoints that zrun writes under Trainer or Lightning as a cache.

Nobody has asked for them, so they must not fill the user's disk, or make the framework's own saves fail. zrun therefore
keeps only one, writes it only while there is room, and deletes it once it is of no use. ManagedTraining asks the Cache
before each timed checkpoint.
"""

from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.guard import Guard, summarize
from zrun.core.ipc.events import RankEventKind
from zrun.core.split_runs import locate_for_writing
from zrun.core.storage.path import parse_location
from zrun.core.strings.formatting import format_size
from zrun.formats.checkpoint import frozen_store
from zrun.formats.checkpoint.added_files import describe_added, find_added
from zrun.formats.checkpoint.deletion import Occasion, Successor
from zrun.formats.checkpoint.directory import scan
from zrun.formats.checkpoint.retention import find_successor
from zrun.restart.script_saves import room
from zrun.restart.script_saves.extra_saves import extra_saves_of
from zrun.state.components.progress import SaveOutcome
from zrun.state.components.train_state import TrainState
from zrun.state.disk import space
from zrun.state.disk.write_errors import DiskFullError
from zrun.state.resume.cache_contents import DELETED, REQUESTED, WRITTEN, CacheContents
from zrun.state.resume.cache_settings import sets_interval, sets_retention
from zrun.state.resume.full_disk import FullDisk
from zrun.state.saves.state_saver import StateSaver
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.metrics import recorder_of
from zrun.watch.steps.training import training_of

_RESERVED_COPIES: Final = 2
"""Disk space that must remain for the framework's own saves, in checkpoints."""


class Cache:
    """Decides whether a timed checkpoint is written, and deletes checkpoints once they are of no use or in the way.

    The cache holds one checkpoint, which may be the only copy of the training. It goes in three cases:

    - A newer one is on disk: zrun's next, or the framework's checkpoint of the last step. Rank 0 deletes it.
    - The job has succeeded. No rank can know that, so rank 0 only marks it as disposable, and its agent deletes it.
    - The script has run out of space on the same file system. The rank that notices this deletes it, and the job writes
      no timed one until the disk has room again.

    Nothing is skipped or deleted if the job sets `checkpoint.dir` or `checkpoint.keep`, or is rolled back. No method is
    collective.

    The order of calls is `connect`, `training_begins`, then `check_disk_room` before and `save_ended` after each timed
    save, and at last `training_ended`.
    """

    def __init__(self, context: RankContext, saver: StateSaver) -> None:
        self._context = context
        self._saver = saver
        self._directory = parse_location(env.get(env.CHECKPOINT_DIR))
        settings = context.settings
        default_directory = locate_for_writing("checkpoints", Path(env.get(env.RUN_DIR)))
        self._is_cache = (
            self._directory == default_directory and not sets_retention(settings) and settings.rollback_step is None
        )
        """Whether the checkpoints are a cache. Otherwise they are the user's, and none is deleted here."""
        self._guard = Guard.with_error_handler(self._warn_of_error)
        self._contents = CacheContents(context, self._directory, self._guard, may_delete=self._is_cache)

        # A timed checkpoint needs both enough free space by measurement and a disk that no write has found full.
        self._has_free_space = True
        """Whether the last measurement of the disk has found enough room."""
        self._needed_copies = 0
        """How many checkpoints the disk must have room for."""
        self._checkpoint_bytes = 0
        self._full_disk = FullDisk(context, self._directory)
        """Remembers that a write has really failed for lack of space, which a quota can cause despite free space."""
        self._is_fresh_and_unsaved = settings.fresh
        """The job was started with --fresh, and zrun has not written a checkpoint since."""

    @property
    def was_deleted(self) -> bool:
        return DELETED in self._contents.events

    @property
    def was_full(self) -> bool:
        """Whether the disk has been full, and has shown no room since. Rank 0 answers for all."""
        return self._is_cache and self._context.rank == 0 and self._full_disk.report is not None

    def connect(self) -> None:
        """Call once the checkpoints have been opened."""
        checkpoints = self._saver.checkpoints
        checkpoints.on_end = self.save_ended
        # Frozen tensors, which training does not change, may be stored once beside the checkpoints. That copy is
        # part of the cache too.
        if self._is_cache and checkpoints.frozen_save_policy is not None:
            checkpoints.frozen_save_policy.treat_as_cache(
                may_store=lambda: not self.was_full,
                is_requested=lambda step: step in self._contents.requested_steps(),
            )

    def training_begins(self, state: TrainState, keep_last: int) -> None:
        """Check the disk's room, and arrange to delete the cache if the script's own save runs out of space."""
        # Register the cache as space that can be freed if a write of the script finds the disk full.
        if self._is_cache:
            room.holders[:] = [room.SpaceHolder(Path(str(self._directory)), self._free_space_for_script)]
        if self._context.rank != 0:
            return
        frozen = self._saver.checkpoints.frozen_save_policy
        self._needed_copies = space.Retention(keep_last).peak_checkpoint_count + _RESERVED_COPIES
        self._apply_measurement(space.measure(state, self._directory, frozen.spared_bytes if frozen is not None else 0))

    def _apply_measurement(self, disk: space.Room) -> None:
        """Store a measurement, and warn if it rules out timed checkpoints. `disk.needed_bytes` is the size of one."""
        self._checkpoint_bytes = disk.needed_bytes
        self._has_free_space = self._fits(disk)
        if not self.check_disk_room():
            lack = (
                f"has {format_size(disk.free_disk_bytes)} free "
                f"and needs {format_size(disk.needed_bytes * self._needed_copies)}"
            )
            self._context.warn(
                f"zrun writes no periodic checkpoints of this training, because the disk of {self._directory} "
                f"{'has been full' if self._has_free_space else lack}; set checkpoint.dir to a larger disk"
            )

    def _fits(self, disk: space.Room) -> bool:
        milestones = None if self._is_cache else self._saver.checkpoints.default_milestones
        return disk.with_freed(milestones).fits(self._needed_copies)

    @property
    def counts_other_saves(self) -> bool:
        """Whether zrun may skip a timed checkpoint because the framework has saved recently.

        It may if the checkpoints are a cache in a directory that all nodes see, zrun has written one since any --fresh,
        and the user has left the interval to zrun.
        """
        is_shared = not self._saver.checkpoints.unshared
        return (
            self._is_cache
            and is_shared
            and not self._is_fresh_and_unsaved
            and not sets_interval(self._context.settings)
        )

    def check_disk_room(self) -> bool:
        """Examine the disk again, and return whether it has room for a timed checkpoint."""
        if self._is_cache and self._context.rank == 0:
            self._full_disk.check_again(self._checkpoint_bytes, self._needed_copies)
        if not self._has_free_space:  # others may have freed space since
            disk = space.measure_after(self._checkpoint_bytes, self._directory)
            self._has_free_space = self._fits(disk)
        return self._has_free_space and not self.was_full

    def note_user_request(self, step: int) -> None:
        """Record that the user has asked for the checkpoint of `step`. The supervisor's own requests do not count."""
        if self._context.rank == 0 and extra_saves_of(self._context).take_request(step):
            self._contents.record(REQUESTED, step=step)

    def save_ended(self, outcome: SaveOutcome) -> None:
        """Check the room again, and delete what the save supersedes. Runs on the thread that has written it."""
        if self._context.rank != 0:
            return
        training_continues = not training_of(self._context).stop_handler.requested()
        had_room = self._has_free_space and not self.was_full
        # The save shows a checkpoint's real size. A warning is of use only if more saves follow, and the lack is new.
        if training_continues and had_room and outcome.saved is not None:
            self._apply_measurement(space.measure_after(outcome.saved.bytes, self._directory))

        if not self._is_cache:
            return
        if isinstance(outcome.error, DiskFullError):
            self._full_disk.record()
        if (saved := outcome.saved) is None:
            return

        self._is_fresh_and_unsaved = False
        # The save's own pruning spares the checkpoint that this attempt has resumed from. The cache does not need it.
        self._contents.delete(Successor(saved.step), keep_newest=True)
        self._announce_once(saved.step, saved.bytes)

    def _announce_once(self, step: int, size: int) -> None:
        """Once per job, tell the user of the checkpoint that nobody has asked for."""
        with self._guard:
            if WRITTEN not in self._contents.events and step not in self._contents.requested_steps():
                self._contents.record(WRITTEN)
                self._context.say(
                    f"zrun's checkpoint is in {self._directory} and takes {format_size(size)}. It is "
                    "deleted when the job has succeeded; to keep it, set checkpoint.keep.last=1"
                )

    def training_ended(self, *, framework_saved: bool) -> None:
        """Delete the cache, or mark it for deletion once the job has succeeded. Call it on rank 0.

        `framework_saved` says that the framework has a checkpoint of the last step.
        """
        if not self._is_cache:
            return

        disposable: list[int] = []
        # After a loss of NaN or infinity, everything stays, because the user may want to go back to the checkpoint.
        has_diverged = recorder_of(self._context).finite_loss() is False  # None means that no loss is known
        if not has_diverged:
            # The framework's checkpoint replaces the cache at once, provided that all nodes share the directory.
            if framework_saved and not self._saver.checkpoints.unshared:
                with self._guard:
                    self._contents.delete(self._framework_successor())
            # The agent deletes the rest if the job succeeds.
            with self._guard:
                disposable = [checkpoint.step for checkpoint in self._contents.find(Occasion.JOB_SUCCEEDED)]

        with self._guard:
            frozen_store.remove_unused(self._directory)
            self._announce_kept()
        self._context.note(RankEventKind.DISPOSABLE, pruned=disposable)

    def _announce_kept(self) -> None:
        """Name the checkpoints that will not be deleted, because someone has added files to them."""
        for checkpoint in scan(self._directory, tensors=False):
            if added := find_added(checkpoint.path):
                self._context.say(f"{checkpoint.path} stays after the job, because {describe_added(added)}")

    def _framework_successor(self) -> Successor:
        """Return the framework's checkpoint of the last step, as the successor that justifies deleting the cache.

        A cached checkpoint can have a later step only if a resume has passed over it, so it is superseded too.
        """
        newest = find_successor(scan(self._directory, tensors=False)) or Successor(0)
        return Successor(max(newest.step, training_of(self._context).step))

    def _warn_of_error(self, error: Exception) -> None:
        self._context.warn(f"old checkpoints in {self._directory} could not be removed: {summarize(error)}")

    def _free_space_for_script(self) -> None:
        """Delete the cache, because a write of the script has run out of space."""
        self._full_disk.record()
        self._saver.checkpoints.abandon()  # a save in progress ends, and removes its files if it fails
        size = self._contents.delete(Occasion.DISK_FULL)
        with self._guard:
            size += frozen_store.remove_unused(self._directory)
        if size:
            self._context.warn(
                f"the disk or the quota is full, so zrun has deleted its own checkpoint ({format_size(size)}), and "
                "writes no timed ones until there is room"
            )
