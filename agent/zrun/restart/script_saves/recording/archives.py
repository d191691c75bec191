"""Finds the file behind a stream without a path, such as the member of a zip file that `torch.save` writes into."""

import io
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from zrun.formats.script_saves.file_types import Holds
from zrun.watch.process.file_events import FileEvent, Operation
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of


@dataclass(slots=True)
class Archive:
    """A file that a thread has created in `step`, and that may get several members."""

    path: Path
    step: int
    state_parts: Holds | None = None
    """The parts of the training state that its members hold so far."""

    def add(self, holds: Holds | None) -> Holds | None:
        """Add the parts that a new member `holds`, such as weights, and return those of the whole archive."""
        if holds is not None:
            self.state_parts = holds | (self.state_parts or 0)
        return self.state_parts


class Archives:
    """Remembers the file that each thread has created last. `on_event` is a listener of the tracker."""

    def __init__(self, rank: RankContext) -> None:
        self._training = training_of(rank)
        self._thread = threading.local()

    def on_event(self, event: FileEvent) -> None:
        # Only a call of `open` has flags. A write by native code has none, and gives the script no stream.
        if event.operation is Operation.WRITE and event.flags:
            self._thread.last = Archive(event.path, self._training.step)

    def find_for_stream(self, stream: object) -> Archive | None:
        """Return this thread's last file, which `stream` is taken to write to, if it is of this step and still open."""
        last: Archive | None = getattr(self._thread, "last", None)
        if last is None or last.step != self._training.step:
            return None
        if isinstance(stream, io.BytesIO):
            return None  # a buffer in memory has no file behind it
        return last if _is_open(last.path) else None


def _is_open(path: Path) -> bool:
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # it was closed meanwhile
            if descriptor.readlink() == path:
                return True
    return False
