"""Saves the changed attributes of the loaders' datasets at the moments to which a resume returns them.

A dataset may count or adapt while it is read. EpochReader resumes by starting the epoch again and repeating its last
reads, so the attributes must have their earlier values at each of those moments.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any

from zrun.core.guard import Guard
from zrun.core.strings.formatting import format_list
from zrun.restart.verify.results import Risk
from zrun.state.marks.dataset_attributes import Changes, DatasetAttributes, pack
from zrun.watch.rank.context import current_rank


class EpochDatasets:
    """Records the attributes at the start of the epoch, before each of the last `reads`, and at the save.

    The saved state has these keys. Each moment lists every dataset's changes since its creation, packed as text:

        layout    the number of ranks and the datasets' classes, which must be the same in a resume
        start     the start of the epoch, or None between two epochs
        recent    the moments before the last reads, oldest first
        now       the save

    A resume calls `restore` for "start", and `catch_up` before each of the last reads and once after them.

    A dataset's changes are None if they cannot be saved, and the resume then leaves that dataset alone. They are also
    None after any error, which the Guard turns into a warning.
    """

    def __init__(self, loaders: Sequence[Any], reads: int) -> None:
        self._guard = Guard("the saving of the dataset's attributes", current_rank().warn)
        self._datasets: list[DatasetAttributes] = []
        with self._guard:
            self._datasets = [DatasetAttributes(loader.dataset) for loader in loaders]
        self._names = [type(loader.dataset).__name__ for loader in loaders]
        self._start: list[str | None] | None = None
        self.are_changing = False
        """The last `collect_changes` has found some, so each read needs `before_read`."""
        self.recent_changes: deque[list[Changes | None] | None] = deque(maxlen=reads)
        """EpochReader appends to this at each read: the result of `before_read`, or None if it has not called that."""

    @property
    def unsaved_attributes(self) -> list[str]:
        """The names of the changed attributes that a resume would not restore."""
        return [name for dataset in self._datasets for name in dataset.unsaved_attributes]

    def begin_epoch(self) -> None:
        self._start = [pack(self._guard.wrap(dataset.changes)()) for dataset in self._datasets]

    def end_epoch(self) -> None:
        self._start = None
        self.recent_changes.clear()

    def before_read(self) -> list[Changes | None]:
        return [self._guard.wrap(dataset.changes_before_read)() for dataset in self._datasets]

    def collect_changes(self) -> list[Changes | None]:
        """Return each dataset's changes, or None where they cannot be saved. This also updates `are_changing`."""
        in_epoch = self._start is not None
        changes = []
        for dataset in self._datasets:
            # In mid-epoch, a stream's attributes must match the state of its iterator, so they cannot be set alone.
            is_open_stream = dataset.is_stream and in_epoch
            changes.append(None if is_open_stream else self._guard.wrap(dataset.changes)())
        self.are_changing = any(changes)
        return changes

    def _layout(self) -> list[Any]:
        return [current_rank().world_size, *self._names]

    def state_dict(self) -> dict[str, Any]:
        now = self.collect_changes()
        recent = []
        for changes_at_read in self.recent_changes:
            # If a dataset cannot be saved now, drop its earlier moments too: the cause may precede them.
            pairs = zip(changes_at_read or (), now, strict=False)
            recent.append([None if current is None else pack(earlier) for earlier, current in pairs])
        return {"layout": self._layout(), "start": self._start, "recent": recent, "now": list(map(pack, now))}

    def restore(self, saved: Mapping[str, Any] | None, moment: str) -> None:
        """Give the attributes their values of `saved[moment]`, and undo all other changes.

        Nothing is restored if the number of ranks or the datasets' classes differ from those of the save.
        """
        if saved is None:
            return
        if saved["layout"] == self._layout():
            for dataset, packed in zip(self._datasets, saved[moment] or (), strict=False):
                self._guard.wrap(dataset.restore)(packed)
        elif saved["layout"][1:] == self._names:
            # The datasets are the same, so only the number of ranks differs.
            self._report_reset(saved)

    def _report_reset(self, saved: Mapping[str, Any]) -> None:
        """Report the attributes that start over. Streams are left out, because the resize reports their position."""
        names: list[str] = []
        with self._guard:
            for dataset, packed in zip(self._datasets, saved["now"], strict=False):
                if packed is not None and not dataset.is_stream:
                    names += dataset.names_in(packed)
        if names:
            current_rank().report_risk(
                Risk.INEXACT_RESUME,
                f"the number of ranks has changed, so the resume does not restore {format_list(names, 4)}",
                "Keep the number of ranks if the samples depend on the dataset's attributes.",
            )

    def undo_changes(self, saved: Mapping[str, Any] | None) -> None:
        """Return the datasets to how the script has created them, if `restore` can then return them to the start."""
        if saved is not None:
            # Restore a made-up moment with no changes. A dataset whose "start" is None keeps None, and is left alone.
            self.restore({**saved, "created": [packed and pack({}) for packed in saved["start"]]}, "created")

    def catch_up(self, saved: Mapping[str, Any] | None, reads_left: int) -> None:
        """Apply the changes that were recorded `reads_left` reads before the save. Other attributes stay as is."""
        if saved is None or saved["layout"] != self._layout():
            return
        if reads_left > len(saved["recent"]):
            return  # nothing was recorded that long before the save
        moment = saved["recent"][-reads_left] if reads_left else saved["now"]
        for dataset, packed in zip(self._datasets, moment, strict=False):
            self._guard.wrap(dataset.update)(packed)
        self.collect_changes()  # updates `are_changing`
