"""Deletes the milestones that nobody has asked for, oldest first, when a save lacks room.

A *milestone* is a checkpoint that stays because of `checkpoint.keep.every`. While a job leaves that field at its
default, each of its states has a *mark* among its values. A checkpoint without the mark is never deleted here, and
neither is one that would stay without `keep.every`, such as the newest or a pinned one.

A quota does not show in the free space, so milestones go only after a save has been refused. If they are not enough,
zrun's copies of the script's saves go too.
"""

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from zrun.core.host.file_system import free_bytes
from zrun.core.strings.formatting import format_list
from zrun.formats.checkpoint import pruning
from zrun.formats.checkpoint.directory import CONTROL, CheckpointInfo, scan
from zrun.formats.checkpoint.retention import RetentionPolicy
from zrun.formats.checkpoint.summaries import RETENTION_MARK
from zrun.restart.script_saves.keeping.copies import KeptCopies
from zrun.watch.errors import failed_writes

MARK: Final = RETENTION_MARK
"""Its value has the fields of the RetentionPolicy."""
_FREED_WITHIN_S: Final = 10.0
"""ZFS and Lustre free a deleted file's blocks some seconds later."""


def describe_deletion(steps: Sequence[int]) -> str:
    checkpoints = "checkpoint of step" if len(steps) == 1 else "checkpoints of steps"
    return (
        f"a save lacked room, so zrun has deleted the {checkpoints} {format_list(steps, 8)}, which only the default of "
        "checkpoint.keep.every had kept; set that field to keep such checkpoints for good"
    )


class DefaultMilestones:
    """Those in `directory`, of a job whose default `policy` keeps them. All methods may raise OSError.

    `on_deleted` gets the steps that this object has deleted. `resumed_step` returns the attempt's, which stays.
    """

    def __init__(
        self,
        directory: Path,
        policy: RetentionPolicy,
        on_deleted: Callable[[list[int]], None],
        resumed_step: Callable[[], int | None] = lambda: None,
    ) -> None:
        self.directory = directory
        self._policy = policy
        self._on_deleted = on_deleted
        self._resumed_step = resumed_step

    def find(self) -> list[CheckpointInfo]:
        """Return those that may go, oldest first."""
        checkpoints = scan(self.directory, tensors=False)
        fates = pruning.plan_pruning(self.directory, checkpoints, RetentionPolicy(self._policy.last))
        return [
            fate.checkpoint_info
            for fate in reversed(fates)
            if not fate.keep and _is_marked_milestone(fate.checkpoint_info)
            if fate.checkpoint_info.step != self._resumed_step()
        ]

    def total_bytes(self) -> int:
        return sum(map(size_of, self.find()))

    def delete(self, milestones: Sequence[CheckpointInfo]) -> None:
        deleted: list[int] = []
        try:
            for milestone in milestones:
                if pruning.remove(self.directory, milestone.path):
                    deleted.append(milestone.step)  # noqa: PERF401 - an error must not lose the earlier ones
        finally:
            if deleted:
                self._on_deleted(deleted)
        pruning.empty_trash(self.directory)  # another process may have been first, and still be deleting


class RoomForSave:
    """Makes room for one of zrun's saves, of a known size. Every writer creates one before its first try.

    As many milestones go as the save needs, or none if all would not be enough. Under a quota they go one at a time, up
    to twice the size of the save. Then the `copies` of the script's saves go in the same way, without that limit.

    Several processes may write one snapshot. They pass the milestones that they have `seen` before they began, so that
    each can tell whether another has made room since.
    """

    def __init__(
        self,
        directory: Path,
        size: int,
        milestones: DefaultMilestones | None,
        copies: KeptCopies,
        seen: list[CheckpointInfo] | None = None,
    ) -> None:
        self._directory = directory
        self._size = size
        self._milestones = milestones
        self._seen = seen
        self._freed = 0
        self._copies = copies
        self._seen_copies = copies.find_beside(directory)

    def make(self, written: int = 0) -> bool:
        """Call it after the save was refused, with the bytes of it that stay. Return whether to try again."""
        needed = self._size - written
        if self._milestones is not None and self._delete_milestones(self._milestones, needed):
            return True
        return self._delete_copies(needed)

    def _delete_copies(self, needed: int) -> bool:
        candidates = self._copies.find_beside(self._directory)
        free = free_bytes(self._directory)
        if any(copies not in candidates for copies in self._seen_copies):  # another writer was first
            self._seen_copies = candidates
            if not candidates:
                self._await_room(free, needed)
            return True
        if not candidates:
            return False

        in_milestones = 0 if self._milestones is None else self._milestones.total_bytes()
        shortage = max(1, needed - free - in_milestones) if free >= 0 else 1
        if not self._copies.free_for_checkpoint(candidates, self._directory / CONTROL, shortage):
            return False
        self._seen_copies = self._copies.find_beside(self._directory)
        self._await_room(free, needed)
        return True

    def _await_room(self, free_before: int, needed: int) -> None:
        deadline = time.monotonic() + _FREED_WITHIN_S
        while 0 <= free_bytes(self._directory) <= free_before < needed and time.monotonic() < deadline:
            time.sleep(0.1)

    def _delete_milestones(self, milestones: DefaultMilestones, needed: int) -> bool:
        directory = self._directory
        # The list comes before the measurement, so that a milestone that is just being deleted counts at least once.
        candidates = milestones.find()
        pruning.empty_trash(directory)
        if self._seen is not None and _has_lost_oldest(self._seen, candidates):
            self._seen = candidates
            return True
        # The save's own size is enough under any hard limit. The second time is for headers and partly used blocks.
        if self._freed >= 2 * self._size:
            return False

        free = free_bytes(directory)
        # If the free space seems enough, a quota has refused an unknown amount. One milestone is then tried at a time.
        shortage = needed - free if 0 <= free < needed else 1
        chosen: list[CheckpointInfo] = []
        while sum(map(size_of, chosen)) < shortage:
            if len(chosen) == len(candidates):
                return False  # all of them would go in vain
            chosen.append(candidates[len(chosen)])

        milestones.delete(chosen)
        self._freed += sum(map(size_of, chosen))
        if self._seen is not None:
            self._seen = candidates[len(chosen) :]
        self._await_room(free, needed)
        return True


class RoomForScript:
    """Makes room for a write of the script, whose size is unknown. Several ranks may run out of space together."""

    def __init__(self, milestones: DefaultMilestones, *, has_peers: bool) -> None:
        self._milestones = milestones
        self._has_peers = has_peers
        self._seen: list[CheckpointInfo] = []

    def before_retry(self) -> bool:
        """Delete the oldest milestone, and return whether another try of the write may succeed.

        With peers, a milestone goes only if it was already the oldest when the failed try began.
        """
        candidates = self._milestones.find()
        is_news = _has_lost_oldest(self._seen, candidates) if self._seen else bool(candidates)
        if self._has_peers and is_news:
            self._seen = candidates
            pruning.empty_trash(self._milestones.directory)
            return True

        self._milestones.delete(candidates[:1])
        self._seen = self._milestones.find()
        return _has_lost_oldest(candidates, self._seen)

    def before_restart(self) -> None:
        """Delete the oldest milestone, for a write that zrun cannot repeat, unless a peer has just freed as much."""
        directory = self._milestones.directory
        if not (candidates := self._milestones.find()):
            return
        pruning.empty_trash(directory)
        size = size_of(candidates[0])
        has_room = self._has_peers and free_bytes(directory) >= size
        if not has_room or failed_writes.lacks_space(directory, min(size, failed_writes.PROBE_BYTES)):
            self._milestones.delete(candidates[:1])


def size_of(checkpoint: CheckpointInfo) -> int:
    return checkpoint.manifest.bytes if checkpoint.manifest is not None else 0


def _is_marked_milestone(checkpoint: CheckpointInfo) -> bool:
    mark = checkpoint.manifest.values.get(MARK) if checkpoint.manifest is not None else None
    return checkpoint.state == "complete" and mark is not None and checkpoint.step % mark["every"] == 0


def _has_lost_oldest(earlier: Sequence[CheckpointInfo], now: Sequence[CheckpointInfo]) -> bool:
    return bool(earlier) and all(milestone.path != earlier[0].path for milestone in now)
