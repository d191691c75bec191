"""Finds the file behind a stream without a name, such as the member of a zip file that `torch.save` writes into."""

import io
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from zrun.formats.script_saves.file_types import Holds
from zrun.restart.script_saves.file_events import FileEvent, Operation
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of


@dataclass(slots=True)
class Archive:
    path: Path
    step: int
    holds: Holds | None = None
    """What all its members so far have of the training."""

    def add(self, holds: Holds | None) -> Holds | None:
        """Return the contents of the whole archive, now that it gets a member with `holds`."""
        if holds is not None:
            self.holds = holds | (self.holds or 0)
        return self.holds


class Archives:
    """Takes such a stream for a part of the file that its thread has created last, in this step, and still has open."""

    def __init__(self, rank: RankContext) -> None:
        self._training = training_of(rank)
        self._thread = threading.local()

    def on_event(self, event: FileEvent) -> None:
        if event.operation is Operation.WRITE and event.flags:
            self._thread.last = Archive(event.path, self._training.step)

    def behind(self, stream: object) -> Archive | None:
        last: Archive | None = getattr(self._thread, "last", None)
        if last is None or last.step != self._training.step or isinstance(stream, io.BytesIO):
            return None
        return last if _is_open(last.path) else None


def _is_open(path: Path) -> bool:
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # it was closed meanwhile
            if descriptor.readlink() == path:
                return True
    return False
