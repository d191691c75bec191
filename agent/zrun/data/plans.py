"""Plans which samples of a map-style dataset this rank reads for each batch."""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from zrun.core.batches.batch_id import BatchId
from zrun.data.sampling import Key
from zrun.data.shares import Cut


@dataclass(frozen=True, slots=True)
class Plan:
    """An unread global batch: its id, the batches skipped before it, and this rank's share."""

    batch_id: BatchId
    skipped: list[BatchId]
    cut: Cut
    keys: list[list[Key]]
    """The sample keys of each of this rank's micro-batches."""


class Plans:
    """The batch sampler: makes plans as far ahead as DataLoader prefetches, and remembers them until data arrives."""

    def __init__(self, plan: Callable[[int], Plan | None], ordinal_done: int) -> None:
        """`plan` returns the next batch after an ordinal, or None if the data is exhausted."""
        self._plan = plan
        self._last = ordinal_done
        self._flight: deque[Plan] = deque()
        self._made: Plan | None = None

    def _make(self) -> Plan | None:
        if self._made is None:
            self._made = self._plan(self._last)
            if self._made is not None:
                self._last = self._made.batch_id.ordinal
        return self._made

    def __iter__(self) -> Iterator[list[list[Key]]]:
        while (plan := self._make()) is not None:
            self._made = None
            self._flight.append(plan)
            yield plan.keys

    def upcoming(self) -> Plan | None:
        return self._flight[0] if self._flight else self._make()

    def arrived(self) -> Plan:
        return self._flight.popleft()
