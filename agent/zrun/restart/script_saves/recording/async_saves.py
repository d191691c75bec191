"""Gives the files of `dcp.async_save` the step of the call, however late another thread or process writes them."""

from dataclasses import dataclass
from pathlib import Path

from zrun.formats.script_saves.history import SaveId


@dataclass(slots=True)
class AsyncSave:
    id: SaveId
    folder: Path
    has_files: bool = False
    """This process has been seen to write some of it."""


class AsyncSaves:
    """The saves in flight. The training thread begins one, and any thread may look it up or end it."""

    def __init__(self) -> None:
        self._in_flight: list[AsyncSave] = []

    def begin(self, save: SaveId, folder: Path) -> AsyncSave:
        async_save = AsyncSave(save, folder)
        self._in_flight.append(async_save)
        return async_save

    def end(self, save: AsyncSave) -> None:
        self._in_flight.remove(save)

    def find(self, path: Path) -> AsyncSave | None:
        """Return the oldest save that writes to `path`."""
        return next((save for save in tuple(self._in_flight) if path.is_relative_to(save.folder)), None)

    def ids(self) -> list[SaveId]:
        return [save.id for save in tuple(self._in_flight)]
