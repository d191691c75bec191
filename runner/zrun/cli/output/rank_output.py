"""Selects the output that the viewer shows: rank 0's or the local ranks', and the last lines of failed ranks."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from zrun.core.run_dir import RunFolder
from zrun.decisions.views.schema import IncidentSummary
from zrun.formats.logs import files
from zrun.formats.logs.files import Line
from zrun.formats.logs.follow import FileFollower

_FAILED_RANK_LINES: Final = 30


@dataclass(frozen=True, slots=True)
class LocalRanks:
    """Selects the ranks of one node, as torchrun shows them."""

    per_node: int
    only: frozenset[int] = frozenset()
    """Local ranks; empty for all."""
    node: str = ""
    """Empty if the job has a single node."""

    def find(self, folder: RunFolder, attempt: int) -> list[int]:
        """Return the global numbers of the selected ranks in an attempt, or none if the node has not started it."""
        if self.node:
            try:
                first_rank = int(folder.first_rank_file(self.node, attempt).read_text())
            except (OSError, ValueError):
                return []
            count = self.per_node
        else:
            # On a single node, the script may have started further ranks, which show by their logs.
            first_rank = 0
            last_rank = max([self.per_node - 1, *files.ranks(folder, attempt)])
            count = last_rank + 1
        return [first_rank + local for local in range(count) if not self.only or local in self.only]


class RankLines:
    """Reads rank logs from the run directory and yields each line once, in attempt order."""

    def __init__(self, folder: RunFolder, *, ranks: LocalRanks | None = None) -> None:
        self._folder = folder
        self._attempt = 1
        self._ranks = ranks or LocalRanks(per_node=1, only=frozenset({0}))
        self._followers: dict[int, FileFollower] = {}
        self._shown_failures: set[tuple[int, int]] = set()
        """The (attempt, rank) of each failure that `tail_failed_ranks` has handled."""

    def seek_to_end(self) -> None:
        """Seek to the end of the newest attempt, because earlier launches have shown the rest."""
        self._attempt = max(files.attempts(self._folder), default=self._attempt)
        self._followers = {}
        self._follow_new_ranks(at_end=True)

    def read_new_lines(self) -> Iterator[Line]:
        """Yield the selected ranks' new lines, draining each attempt before moving to the next."""
        while True:
            later_attempts = [attempt for attempt in files.attempts(self._folder) if attempt > self._attempt]
            self._follow_new_ranks()
            has_backlog = False
            for follower in self._followers.values():
                yield from follower.read()
                # One read returns a few MiB at most. Only an empty one shows that the log can be left for good.
                if later_attempts and (more_lines := follower.read()):
                    has_backlog = True
                    yield from more_lines

            # A backlog is left to the next call, so that the viewer handles signals and holds little in memory.
            if has_backlog or not later_attempts:
                return
            self._attempt = later_attempts[0]
            self._followers = {}

    def _follow_new_ranks(self, *, at_end: bool = False) -> None:
        for rank in self._ranks.find(self._folder, self._attempt):
            if rank not in self._followers:
                self._followers[rank] = FileFollower(self._folder.rank_log(self._attempt, rank), at_end=at_end)

    def tail_failed_ranks(self, incidents: list[IncidentSummary]) -> Iterator[Line]:
        """Yield the last lines of each failed rank once, unless its output was already shown."""
        for incident in incidents:
            rank = incident["rank"]
            attempt = incident["attempt"] or self._attempt
            # Skip an incident that names no rank, a hang that is only suspected, and a failure that was handled before.
            if rank is None or incident["suspicion"] or (attempt, rank) in self._shown_failures:
                continue
            self._shown_failures.add((attempt, rank))
            if rank not in self._ranks.find(self._folder, attempt):
                yield from files.tail(self._folder.rank_log(attempt, rank), _FAILED_RANK_LINES, lambda _: True)
