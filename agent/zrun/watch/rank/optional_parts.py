"""Builds a part that the training can do without, and whose later work is collective."""

from collections.abc import Callable
from typing import TypeVar

from zrun.core.guard import Guard
from zrun.watch.rank.consensus import Consensus

_Part = TypeVar("_Part")


def build_on_all_ranks(
    ranks: Consensus, guard: Guard, build: Callable[[], _Part | None], discard: Callable[[_Part], object]
) -> _Part | None:
    """Return the part if every rank has one, and otherwise None on every rank. Collective, unlike `build`."""
    part = guard.call(build)
    is_missing = ranks.on_any_rank(part is None)
    if is_missing and part is not None:
        guard.call(discard, part)
    return None if is_missing else part
