"""Tells settings from data by the *site* that reads them, which is a line of code together with its callers."""

from dataclasses import dataclass, field
from typing import Final

MOST_FILES: Final = 64
"""A site that reads more files reads data."""
_MOST_IN_ALL: Final = 1000


@dataclass(slots=True)
class _Site:
    files: set[str] = field(default_factory=set)
    is_data: bool = False


class Readings:
    """Follows one process. A forked child goes on with its copy."""

    def __init__(self) -> None:
        self._sites: dict[int, _Site] = {}
        self._admitted: set[str] = set()

    def is_data(self, site: int) -> bool:
        return site in self._sites and self._sites[site].is_data

    def admit(self, file: str, site: int) -> bool:
        """Return whether the file is new, and may be settings. If not, `take_data` may have files to give."""
        if file in self._admitted or len(self._admitted) >= _MOST_IN_ALL:
            return False
        state = self._sites.setdefault(site, _Site())
        state.is_data |= len(state.files) >= MOST_FILES
        if state.is_data:
            return False
        state.files.add(file)
        self._admitted.add(file)
        return True

    def take_data(self, site: int) -> list[str]:
        """Return, once, the admitted files of a site that has turned out to read data."""
        if not self.is_data(site):
            return []
        files = sorted(self._sites[site].files)
        self._sites[site].files.clear()
        return files
