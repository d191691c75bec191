"""The checkpoints that zrun writes under a framework, although nobody has asked for them, are a cache."""

import atexit
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.checkpoint import pins, pruning
from zrun.core.checkpoint.manifest import CheckpointInfo, scan
from zrun.core.checkpoint.retention import ProtectedSteps, RetentionPolicy, apply_policy
from zrun.core.formatting import format_size
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag
from zrun.core.ipc.settings import RankSettings
from zrun.core.run_dir import OWN_SAVE_REQUEST
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import parse_location
from zrun.state.capture.progress import SaveOutcome
from zrun.state.capture.train_state import TrainState
from zrun.state.disk import space
from zrun.state.disk.write_errors import DiskFullError
from zrun.worker.guard import Guard
from zrun.worker.rank.context import RankContext
from zrun.worker.rank.metrics import recorder_of
from zrun.worker.saved_work import hooks, room
from zrun.worker.session.safe_points import SafePoints
from zrun.worker.session.save_interval import LONGEST_S

_RESERVED_COPIES: Final = 2
"""Disk space that must remain for the framework's own saves, in checkpoints."""
_WRITTEN: Final = "cache-written"
_REQUESTED: Final = "save-requested"
_FULL: Final = "disk-full"
_DELETED: Final = "cache-deleted"
"""These four are ledger events."""


def frugal(settings: RankSettings) -> RankSettings:
    """Replace the defaults, which suit a script without checkpoints of its own, by one checkpoint that is rare."""
    settings = replace(settings, resume="auto", save_initial=False, committed=None)
    if not _sets_interval(settings):
        settings = replace(settings, save_every_auto=False, save_every_steps=None, save_every_s=LONGEST_S)
    return settings if _sets_retention(settings) else replace(settings, keep_last=1, keep_every_steps=None)


def _sets_interval(settings: RankSettings) -> bool:
    """A job that an earlier release has submitted shows this only by a value that is not the default."""
    differs = not settings.save_every_auto and settings.save_every_steps != RankSettings().save_every_steps
    return settings.save_every_explicit or differs


def _sets_retention(settings: RankSettings) -> bool:
    given, usual = (settings.keep_last, settings.keep_every_steps), RankSettings()
    return settings.keep_explicit or given != (usual.keep_last, usual.keep_every_steps)


class Cache:
    """Decides whether a timed checkpoint is written, and deletes checkpoints once they are of no use or in the way.

    The cache holds one checkpoint. That goes when the training has ended and a restart can find its last step
    elsewhere, or else when the script has succeeded. It also goes when the script runs out of disk space, and the job
    then writes no timed one again. The rank that notices this deletes it. Everything else is up to rank 0.

    Nothing is skipped or deleted if the job sets `checkpoint.dir` or `checkpoint.keep`, or is rolled back. A checkpoint
    that is pinned, or that `zrun save` has requested, is never deleted here. No method is collective.
    """

    def __init__(self, context: RankContext, points: SafePoints) -> None:
        self._context, self._points = context, points
        self._directory = parse_location(env.get(env.CHECKPOINT_DIR))
        settings, usual = context.settings, Path(env.get(env.RUN_DIR), "checkpoints")
        self._enabled = self._directory == usual and not _sets_retention(settings) and settings.rollback_step is None
        self._guard = Guard("deletion of zrun's own checkpoints", context.warn)
        self._tracker = hooks.current()
        self._has_room = True
        self._ended = False
        """The newest training has ended, but only the cache leads back to it."""
        self._events = {entry["event"] for entry in self._tracker.entries} if self._tracker is not None else set()
        self._skips = self._enabled and not _sets_interval(settings)
        """A save of the framework stands in for a timed checkpoint."""
        self._awaits_first = settings.fresh  # a fresh start lasts until the first checkpoint
        atexit.register(self._at_exit)

    @property
    def was_deleted(self) -> bool:
        return _DELETED in self._events

    def training_begins(self, state: TrainState, keep_last: int) -> None:
        """zrun's checkpoints must not be what makes the script's own save fail."""
        self._ended, room.holders[:] = False, [self._give_way] if self._enabled else []
        if self._context.rank != 0:
            return
        needed, held, free = space.measure(state, self._directory)
        wanted = needed * (space.Retention(keep_last).copies + _RESERVED_COPIES)
        self._has_room = free < 0 or wanted <= free + held
        if not self.admits(covered=bool):
            lack = f"has {format_size(free)} free and needs {format_size(wanted)}"
            self._context.warn(
                f"zrun writes no timed checkpoints of this training, because the disk of {self._directory} "
                f"{'has been full' if self._has_room else lack}; set checkpoint.dir to a larger disk"
            )

    def admits(self, covered: Callable[[], bool]) -> bool:
        """Whether to write a timed checkpoint. `covered` returns whether the framework has saved since the last one."""
        all_see_it = not self._points.checkpoints.unshared  # other nodes may not see the framework's checkpoint
        skips = self._skips and all_see_it and not self._awaits_first
        return self._has_room and not (self._enabled and _FULL in self._events) and not (skips and covered())

    def requested(self, step: int) -> None:
        """The user has asked for the checkpoint of `step`, unless the supervisor has left its mark."""
        if self._context.rank == 0:
            try:
                Path(env.get(env.RUN_DIR), OWN_SAVE_REQUEST).unlink()
            except OSError:
                self._record(_REQUESTED, step=step)

    def save_ended(self, outcome: SaveOutcome) -> None:
        """Runs on the thread that has written the checkpoint."""
        if not self._enabled or self._context.rank != 0:
            return
        if isinstance(outcome.error, DiskFullError):
            self._record(_FULL)
        if (saved := outcome.saved) is None:
            return
        self._awaits_first = False
        self._delete(_superseded)  # pruning spares the one that this attempt has resumed from
        with self._guard:
            if _WRITTEN not in self._events and saved.step not in self._requested_steps():
                self._record(_WRITTEN)
                print(
                    f"zrun: its own checkpoint is in {self._directory} and takes {format_size(saved.bytes)}. It is "
                    "deleted when the training ends; to keep it, set checkpoint.keep.last=1",
                    file=sys.stderr,
                    flush=True,
                )

    def training_ended(self, *, found_elsewhere: bool) -> None:
        """On rank 0. `found_elsewhere`: a snapshot or the framework's checkpoint has the last step."""
        if recorder_of(self._context).finite_loss() is not False:  # otherwise the user may need to go back
            self._ended = not found_elsewhere or self._points.checkpoints.unshared
            if not self._ended:
                self._delete()

    def _at_exit(self) -> None:
        heartbeat = self._context.heartbeat
        succeeded = heartbeat is not None and heartbeat.has_flag(Flag.FINISHED)
        if self._ended and succeeded and not self._points.stops.requested():
            self._delete()

    def _give_way(self) -> None:
        self._record(_FULL)
        self._points.checkpoints.abandon()  # a save in progress ends, and removes its files if it fails
        if size := self._delete():
            self._context.warn(
                f"the disk or the quota is full, so zrun has deleted its own checkpoint ({format_size(size)}), and "
                "writes no more timed ones. A restart resumes from memory or from the script's checkpoint"
            )

    def _delete(self, choose: Callable[[Sequence[CheckpointInfo]], list[CheckpointInfo]] = list) -> int:
        """Delete those of the chosen checkpoints that belong to the cache, and return their size."""
        directory, size = self._directory, 0
        if not self._enabled:
            return size
        with self._guard:
            found = scan(directory, tensors=False)
            kept = pins.pinned(directory, found) | self._requested_steps()
            for one in choose(found):
                if one.manifest is None or "training" not in one.manifest.fingerprint:  # Session's have no such key
                    continue
                if one.step not in kept and not get_storage(directory).being_read(one.path):
                    # Report it first: a rank that is failing may be ended during a long deletion.
                    self._context.note(RankEventKind.PRUNED, pruned=[one.step])
                    size += one.manifest.bytes * pruning.remove(directory, one.path)
            pruning.empty_trash(directory)  # another rank may have been first, and still be deleting
        if size:
            self._record(_DELETED)
        return size

    def _requested_steps(self) -> set[int]:
        entries = self._tracker.ledger.read() if self._tracker is not None else ()
        return {entry["step"] for entry in entries if entry["event"] == _REQUESTED}

    def _record(self, event: str, **fields: Any) -> None:
        self._events.add(event)
        if self._tracker is not None:
            self._tracker.ledger.append(event, **fields)


def _superseded(found: Sequence[CheckpointInfo]) -> list[CheckpointInfo]:
    return [fate.found for fate in apply_policy(found, RetentionPolicy(1), ProtectedSteps()) if not fate.keep]
