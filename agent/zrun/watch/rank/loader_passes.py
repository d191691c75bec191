"""Remembers how many batches a rank's training loader has, for the verdict on ranks that take different paths."""

from collections import deque
from dataclasses import dataclass
from typing import Final

from zrun.core.diagnosis.measurements import LoaderPass
from zrun.watch.rank.context import RankContext

_KEPT: Final = 4


@dataclass(slots=True)
class PassCount:
    """One iteration over a loader. `LoaderPass` explains the fields."""

    first_step: int
    length: int | None
    batches: int = 0
    has_ended: bool = False
    is_kept: bool = False


class LoaderPasses:
    """Keeps the first passes and the latest. The ranks may drift apart for many epochs before one waits in vain."""

    def __init__(self, _rank: RankContext) -> None:
        self._first: list[PassCount] = []
        self._latest: deque[PassCount] = deque(maxlen=_KEPT)

    def note_read(self, count: PassCount, step: int, *, has_ended: bool) -> None:
        count.batches += not has_ended
        count.has_ended = has_ended
        # A pass without an update is no training. It may be an evaluation that only one rank runs.
        if not count.is_kept and step != count.first_step:
            count.is_kept = True
            (self._first if len(self._first) < _KEPT else self._latest).append(count)

    def describe(self) -> list[LoaderPass]:
        return [
            LoaderPass(step=count.first_step, length=count.length, batches=count.batches, has_ended=count.has_ended)
            for count in (*self._first, *self._latest)
        ]
