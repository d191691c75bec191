"""Decides how much host memory zrun may hold for a job on one node. Training always comes first.

zrun has four *uses* for memory, which `Use` lists by their value. The *pool* is the memory that would be free if zrun
held nothing, and the *reserve* must always stay free. Two thresholds apply to zrun's total, and each use gets what the
more valuable uses leave of them:

- zrun may allocate up to two thirds of the pool, if that leaves twice the reserve and room for one save of the script.
  That room must be there in advance: a rank cannot unpin memory while it waits in a barrier for another rank to gather
  the state.
- zrun may keep up to nine tenths of the pool, if that leaves the reserve. The use that exceeds this is *given up*, or
  freed, together with all less valuable uses.

For example, with a pool of 300 GiB, a reserve of 8 GiB and a save of 100 GiB, zrun may allocate min(200, 300 - 16 -
100) = 184 GiB. If it holds all of that, it frees nothing until training has shrunk the pool to 204 GiB.

These are the exceptions:

- Snapshots and mirrors outlive the ranks, so they must also leave room for the ranks' peak during the next set-up.
- A use that was given up but does not shrink, such as the copy that a save is writing, is *stuck*. Its memory no longer
  counts as part of the pool.
- After the job has run out of host memory, everything is given up. A second failure would end the job, so the uses are
  not tried one by one.
- A use that is too small to matter beside the ranks is always allowed.

Nodes that share a host each decide for an equal share of its free memory and of what must stay free. So their pools add
up to the host's, although none of them knows what the others hold.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple

from zrun.core.host.memory import MAX_SHARE


class Use(StrEnum):
    """What zrun holds memory for, the most valuable first."""

    SNAPSHOTS = "snapshots"
    STAGING = "staging"
    """The copy of the state from which a checkpoint is written in the background."""
    STANDBYS = "standbys"
    MIRRORS = "mirrors"
    """Copies of another node's snapshots."""


_OUTLIVE_RANKS: Final = frozenset({Use.SNAPSHOTS, Use.MIRRORS})
_KEEP_SHARE: Final = 0.9
_RESERVE_SHARE: Final = 0.05
"""The reserve, which must always stay free, as a share of `Reading.limit`."""
_MIN_RESERVE: Final = 1 << 30
"""A script can allocate this much before the agent has noticed and freed anything, however small the node."""
_MAX_RESERVE: Final = 8 << 30
_NEGLIGIBLE_SHARE: Final = 0.01
"""A use below this share of the ranks' peak is always allowed."""
FREE_WITHIN_S: Final = 2.0
"""How long a use that was given up may take to shrink, before it counts as stuck."""
REMEMBER_S: Final = 3600.0
"""How long a shortage limits growth. Otherwise each evaluation could make zrun free and allocate everything again."""


@dataclass(frozen=True, slots=True)
class Reading:
    """The node's memory at one moment, in bytes."""

    free: int
    limit: int
    """The size of the node's memory, or of the cgroup or the Slurm allocation if that has less left."""
    held: Mapping[Use, int]
    """What zrun holds now, for each use."""
    ranks: int | None = None
    """What the ranks use themselves. None unless all are alive, because a dead one's memory is freed gradually."""
    snapshot: int = 0
    """The size of one snapshot. The less valuable uses must leave room for two snapshots."""
    state: int = 0
    """What a save of the script may copy to this node, or 0 until a rank has captured the state."""
    nodes: int = 1
    """How many of the job's nodes are on this host. `free`, `limit` and `state` are those of the whole host."""


@dataclass(frozen=True, slots=True)
class Limits:
    """What each use may hold. Those in `given_up` hold more and must free it all, for the reason `why`."""

    allowed: Mapping[Use, int] = field(default_factory=dict)
    given_up: tuple[Use, ...] = ()
    why: str = ""
    negligible: int = 0
    """Any use may hold this much."""
    for_state: int = 0
    """The largest save of the script, in bytes, that fits beside these limits.

    A rank knows the size of that save before the agent does. If it is larger, the rank lowers its own limits.
    """


class _Freeing(NamedTuple):
    """A use that was given up. It is stuck if it has not shrunk below `held` bytes by the `deadline`."""

    deadline: float
    held: int


class MemoryBudget:
    """Remembers the ranks' peaks and the latest shortage across attempts, and derives the limits from each reading."""

    def __init__(self) -> None:
        self.after_oom = False
        """An attempt of the job has run out of host memory, on any node."""
        self._setup_peaks: dict[int, int] = {}
        """The most that each local rank has used before its first step."""
        self._ranks_peak = 0
        """The most that the ranks have used together."""
        self._save_bytes = 0
        """The last known size of a save of the script."""
        self._freeing: dict[Use, _Freeing] = {}
        self._shortage_pool = 0
        """The pool at the latest shortage. Until `_shortage_until`, new allocations must fit into that pool too."""
        self._shortage_until = float("-inf")

    def record_setup(self, local_rank: int, size: int) -> None:
        """Record what a rank uses before its first step. Peaks are added up: they may coincide next time."""
        self._setup_peaks[local_rank] = max(size, self._setup_peaks.get(local_rank, 0))

    def decide(self, reading: Reading, now: float) -> Limits:
        """Apply the rules at the top of this module to a reading.

        The loop serves the most valuable use first. Suppose that zrun may allocate 184 GiB, and a snapshot has 60:

            use         held   allowed   `planned` afterwards
            SNAPSHOTS   60     184       120, because a second snapshot will follow
            STAGING     60     64        180
            STANDBYS    2      4         182
            MIRRORS     0      2         182

        `allocation_limit` only stops growth. A shortage begins when a use holds more than its `keep_limit`.
        """
        setup_peak = sum(self._setup_peaks.values())
        self._ranks_peak = max(self._ranks_peak, setup_peak, reading.ranks or 0)
        negligible = int(_NEGLIGIBLE_SHARE * self._ranks_peak)
        reserve = min(_MAX_RESERVE, max(_MIN_RESERVE, _RESERVE_SHARE * reading.limit)) / reading.nodes
        self._save_bytes = reading.state or self._save_bytes
        save_bytes = self._save_bytes // reading.nodes

        pool = reading.free // reading.nodes + sum(reading.held.values())
        stuck = self._stuck_uses(reading, now)
        # What zrun may keep depends on the current pool, and what it may allocate on the lowest recent one.
        lowest_pool = min(pool, self._shortage_pool) if now < self._shortage_until else pool
        # How much more than now the ranks will need during the set-up after a restart.
        extra_for_setup = 0 if reading.ranks is None else max(0, setup_peak - reading.ranks)

        allowed: dict[Use, int] = {}
        given_up: list[Use] = []
        # Once `why` is set, the current use and all later ones are given up.
        why = "the job has run out of host memory" if self.after_oom else ""
        kept = 0  # what the more valuable uses hold now
        planned = 0  # what they are expected to grow to
        lasting = 0  # the part of `planned` that outlives the ranks
        for use in Use:
            held = reading.held.get(use, 0)
            # Memory that another use fails to free is lost to this one.
            usable_pool = pool - sum(reading.held[other] for other in stuck - {use})
            keep_limit = _keepable(usable_pool, reserve) - kept
            allocation_limit = _allocatable(lowest_pool, reserve, save_bytes) - planned

            if not why and held > max(negligible, keep_limit):  # a shortage begins
                why = f"only {reading.free >> 20} MiB of host memory are free"
                self._shortage_pool = lowest_pool
                self._shortage_until = now + REMEMBER_S

            # Snapshots and mirrors are still there during the next set-up, so both limits also apply to the smaller
            # pool of that time.
            blocks_setup = False
            if use in _OUTLIVE_RANKS:
                setup_allocation_limit = _allocatable(lowest_pool - extra_for_setup, reserve) - lasting
                setup_keep_limit = _keepable(pool - extra_for_setup, reserve) - lasting
                allocation_limit = min(allocation_limit, setup_allocation_limit)
                blocks_setup = extra_for_setup > 0 and held > max(negligible, setup_keep_limit)

            if why or blocks_setup:
                allowed[use] = negligible
                if held > negligible:
                    given_up.append(use)
                continue

            allowed[use] = max(held, negligible, int(allocation_limit))
            expected = max(held, min(allowed[use], 2 * reading.snapshot)) if use is Use.SNAPSHOTS else held
            kept += held
            planned += expected
            if use in _OUTLIVE_RANKS:
                lasting += expected

        self._freeing = {use: self._watch_freeing(use, reading.held[use], now) for use in given_up}
        if given_up and not why:  # there is no shortage, so `blocks_setup` was the cause
            why = f"a restart needs {setup_peak >> 20} MiB of host memory for the script's set-up"

        # A save of the script can use whatever is left after twice the reserve and all that zrun may allocate.
        unallocated = lowest_pool - 2 * reserve - _allocatable(lowest_pool, reserve, save_bytes)
        for_state = max(self._save_bytes, reading.nodes * int(unallocated))
        return Limits(allowed, tuple(given_up), why if given_up else "", negligible, for_state)

    def _stuck_uses(self, reading: Reading, now: float) -> set[Use]:
        return {
            use
            for use, freeing in self._freeing.items()
            if now >= freeing.deadline and reading.held.get(use, 0) >= freeing.held
        }

    def _watch_freeing(self, use: Use, held: int, now: float) -> _Freeing:
        """Return the record of a use that is given up. Its deadline starts over whenever the use has shrunk."""
        before = self._freeing.get(use)
        if before is not None and held >= before.held:
            return before
        return _Freeing(now + FREE_WITHIN_S, held)


def _keepable(pool: float, reserve: float) -> float:
    """Return how much of the pool zrun may go on holding."""
    return min(_KEEP_SHARE * pool, pool - reserve)


def _allocatable(pool: float, reserve: float, save_bytes: int = 0) -> float:
    """Return up to how much of the pool zrun may allocate."""
    return min(MAX_SHARE * pool, pool - 2 * reserve - save_bytes)
