"""The protocol by which zrun has a program run its own save. Format, place and resume stay the program's.

A user or an integration subclasses one of these adapters, and adapter_calls.py calls it. A save that zrun has asked for
is an *extra save*. It must not make the program's *rotation*, which keeps only the newest few checkpoints, delete one.
"""

from pathlib import Path
from typing import Any


class SaveAdapter:
    """A program's own way to save. Override `save`, and the other two methods if it writes in the background.

    zrun waits only for a save that it needs, and reports a checkpoint only once it is on disk.
    """

    enabled: bool = True
    """False if the program's saving is switched off. It is then never forced."""

    def save(self, step: int, *, force: bool) -> str | Path | None:
        """Save after `step` if that is due or forced, and return where; or else return None. Called on all ranks."""
        raise NotImplementedError

    def is_writing(self) -> bool:
        """Whether the newest save is not yet on disk. Must neither block nor be collective."""
        return False

    def wait(self) -> None:
        """Return once the newest save is on disk. Called on all ranks."""


class StagedSaves(SaveAdapter):
    """A program that can be told where to write. If `place` returns None, zrun falls back on a forced `save`.

    The program writes to a hidden folder, which zrun *publishes* by renaming it. zrun calls `place`, `write`, `facts`,
    `make_newest` and `published`, in this order.

    The integration must also keep the paths in `extra_saves_of(rank)` out of the program's rotation.
    """

    def place(self, step: int) -> Path | None:
        """Return where the checkpoint of `step` belongs, or None if that is remote."""
        raise NotImplementedError

    def write(self, step: int, path: Path) -> None:
        """Write the checkpoint to `path`, and wait for it. Its parent is zrun's to delete. Called on all ranks."""
        raise NotImplementedError

    def facts(self) -> dict[str, Any]:
        """Return JSON values to record with the checkpoint. Called on rank 0."""
        return {}

    def make_newest(self, step: int) -> None:
        """Point the program's resume at the checkpoint, which is now in its place. Called on rank 0."""

    def published(self) -> None:
        """Do what follows a save in the program. Called on all ranks."""

    def delete_remote(self, url: str) -> None:
        """Delete a superseded checkpoint, if that is possible. Called on rank 0."""
