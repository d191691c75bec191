"""Tells settings from data and from polled files by the *site* that reads them: a line of code with its callers.

A script that *polls* a file takes its changes without any restart, so these are no edits.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

MOST_FILES: Final = 64
"""A site that reads more files reads data."""
MOST_STEPS: Final = 8
"""So does one that reads new files in more steps. A loop over the stages of a training has fewer."""
MOST_SAMPLED: Final = 8
"""So does one that reads more large or binary files."""
_MOST_IN_ALL: Final = 1000


class Reading(NamedTuple):
    site: int
    step: int
    """The number of completed steps."""
    optimizers: int
    """How many the process has created, or 0 if that is unknown."""


@dataclass(slots=True)
class _Site:
    files: set[str] = field(default_factory=set)
    steps: set[int] = field(default_factory=set)
    sampled: int = 0
    is_data: bool = False


class Readings:
    """Follows one process. A forked child goes on with its copy."""

    def __init__(self) -> None:
        self._sites: dict[int, _Site] = {}
        self._admitted: set[str] = set()
        self._first: dict[str, Reading] = {}
        self._first_of_site: dict[tuple[str, int], Reading] = {}

    def is_data(self, site: int) -> bool:
        return site in self._sites and self._sites[site].is_data

    def admit(self, file: str, reading: Reading) -> bool:
        """Return whether the file is new, and may be settings. If not, `take_data` may have files to give."""
        if file in self._admitted or len(self._admitted) >= _MOST_IN_ALL:
            return False
        site = self._sites.setdefault(reading.site, _Site())
        site.steps.add(reading.step)
        site.is_data |= len(site.files) >= MOST_FILES or len(site.steps) > MOST_STEPS or site.sampled >= MOST_SAMPLED
        if site.is_data:
            return False
        site.files.add(file)
        self._admitted.add(file)
        return True

    def note_sampled(self, site: int) -> None:
        self._sites[site].sampled += 1

    def take_data(self, site: int) -> list[str]:
        """Return, once, the admitted files of a site that has turned out to read data."""
        if not self.is_data(site):
            return []
        files = sorted(self._sites[site].files)
        self._sites[site].files.clear()
        self._admitted.difference_update(files)  # they must leave room for settings
        return files

    def note_again(self, file: str, reading: Reading, *, from_any_site: bool, has_changed: Callable[[], bool]) -> bool:
        """Note a reading of an input, and return whether it shows that the script polls the file."""
        first = self._first.setdefault(file, reading)
        first_of_site = self._first_of_site.setdefault((file, reading.site), reading)
        if from_any_site:
            return reading.step != first.step
        # The set-up's settings are also read again to begin the next fold, or to store them in each checkpoint.
        if reading.step == first_of_site.step or not 0 < reading.optimizers == first_of_site.optimizers:
            return False
        return reading.site == first.site or has_changed()
