"""Decides how much host memory zrun may hold for a job on one node. Training always comes first.

zrun has four *uses* for memory, which `Use` lists by importance. The *pool* is the memory that would be free if zrun
held nothing, and the *reserve* must always stay free. Two thresholds apply to zrun's total, and each use gets what the
more valuable uses leave of them:

- zrun may allocate up to two thirds of the pool, if that leaves twice the reserve and room for one save of the script.
  That room must be there in advance: a rank cannot unpin memory while it waits in a barrier for another rank to gather
  the state.
- zrun may keep up to nine tenths of the pool, if that leaves the reserve. The use that exceeds this is *given up*, or
  freed, together with all less valuable uses.

For example, with a pool of 300 GiB, a reserve of 8 GiB and a save of 100 GiB, zrun may allocate min(200, 300 - 16 -
100) = 184 GiB. If it holds all of that, it frees nothing until training has shrunk the pool to 204 GiB.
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
    """How many of the job's nodes are on this host. `free`, `limit` and `state` are those of the whole host.

    Each node decides for an equal share of them. So the nodes' pools add up to the host's, although none of them knows
    what the others hold.
    """


@dataclass(frozen=True, slots=True)
class Limits:
    """What each use may hold. Those in `given_up` hold more and must free it all, for the reason `why`."""

    allowed_bytes: Mapping[Use, int] = field(default_factory=dict)
    given_up: tuple[Use, ...] = ()
    why: str = ""
    negligible_bytes: int = 0
    """Any use may hold this much."""
    max_save_bytes: int = 0
    """The largest save of the script, in bytes, that fits beside these limits.

    A rank knows the size of that save before the agent does. If it is larger, the rank lowers its own limits.
    """


class _Freeing(NamedTuple):
    """A use that was given up. It is stuck if it has not shrunk below `held` bytes by the `deadline`."""

    deadline: float
    held: int


@dataclass(slots=True)
class _MemoryRoom:
    """The memory that one decision hands out to the uses, the most valuable first. All amounts are this node's."""

    pool: int
    lowest_pool: int
    """The lowest recent pool. New allocations must fit into it, whereas what zrun may keep depends on `pool`."""
    reserve: float
    save_bytes: int
    extra_for_setup: int
    """How much more than now the ranks will need during the set-up after a restart.

    Snapshots and mirrors are still there at that time, so their limits also apply to a pool that is this much smaller.
    """
    negligible: int

    kept: int = 0
    """What the uses that `allot` has already served hold now."""
    planned: int = 0
    """What they are expected to grow to."""
    lasting: int = 0
    """The part of `planned` that outlives the ranks."""

    def is_too_much(self, held: int, stuck_bytes: int) -> bool:
        """Whether the next use holds more than it may keep. `stuck_bytes` is what other uses fail to free."""
        return held > max(self.negligible, _keepable(self.pool - stuck_bytes, self.reserve) - self.kept)

    def blocks_setup(self, use: Use, held: int) -> bool:
        """Whether the use would leave too little for the set-up after a restart."""
        if use not in _OUTLIVE_RANKS or not self.extra_for_setup:
            return False
        return held > max(self.negligible, _keepable(self.pool - self.extra_for_setup, self.reserve) - self.lasting)

    def allot(self, use: Use, held: int, snapshot_bytes: int) -> int:
        """Return up to how much the use may grow, and set aside what it is expected to take.

        Suppose that zrun may allocate 184 GiB, and a snapshot has 60:

            use         held   allowed   `planned` afterwards
            SNAPSHOTS   60     184       120, because a second snapshot will follow
            STAGING     60     64        180
            STANDBYS    2      4         182
            MIRRORS     0      2         182
        """
        limit = _allocatable(self.lowest_pool, self.reserve, self.save_bytes) - self.planned
        if use in _OUTLIVE_RANKS:
            limit = min(limit, _allocatable(self.lowest_pool - self.extra_for_setup, self.reserve) - self.lasting)
        allowed = max(held, self.negligible, int(limit))

        expected = max(held, min(allowed, 2 * snapshot_bytes)) if use is Use.SNAPSHOTS else held
        self.kept += held
        self.planned += expected
        if use in _OUTLIVE_RANKS:
            self.lasting += expected
        return allowed

    def left_for_save(self) -> int:
        """Return what a save of the script can use: the rest after twice the reserve and all that zrun may allocate."""
        return int(self.lowest_pool - 2 * self.reserve - _allocatable(self.lowest_pool, self.reserve, self.save_bytes))


class MemoryBudget:
    """Remembers the ranks' peaks and the latest shortage across attempts, and derives the limits from each reading."""

    def __init__(self) -> None:
        self.after_oom = False
        """An attempt of the job has run out of host memory, on any node.

        Everything is then given up. A second failure would end the job, so the uses are not tried one by one.
        """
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
        """Return what each use may hold now, and which uses must be freed."""
        setup_peak = sum(self._setup_peaks.values())
        self._ranks_peak = max(self._ranks_peak, setup_peak, reading.ranks or 0)
        self._save_bytes = reading.state or self._save_bytes
        room = self._measure_room(reading, setup_peak, now)
        stuck = self._stuck_uses(reading, now)

        allowed: dict[Use, int] = {}
        given_up: list[Use] = []
        # Once `why` is set, the current use and all later ones are given up.
        why = "the job has run out of host memory" if self.after_oom else ""
        for use in Use:
            held = reading.held.get(use, 0)
            stuck_bytes = sum(reading.held[other] for other in stuck - {use})
            if not why and room.is_too_much(held, stuck_bytes):  # a shortage begins
                why = f"only {reading.free >> 20} MiB of host memory are free"
                self._shortage_pool = room.lowest_pool
                self._shortage_until = now + REMEMBER_S

            if why or room.blocks_setup(use, held):
                allowed[use] = room.negligible
                if held > room.negligible:
                    given_up.append(use)
            else:
                allowed[use] = room.allot(use, held, reading.snapshot)

        self._freeing = {use: self._watch_freeing(use, reading.held[use], now) for use in given_up}
        if given_up and not why:  # there is no shortage, so `blocks_setup` was the cause
            why = f"a restart needs {setup_peak >> 20} MiB of host memory for the script's set-up"

        max_save_bytes = max(self._save_bytes, reading.nodes * room.left_for_save())
        return Limits(allowed, tuple(given_up), why if given_up else "", room.negligible, max_save_bytes)

    def _measure_room(self, reading: Reading, setup_peak: int, now: float) -> _MemoryRoom:
        pool = reading.free // reading.nodes + sum(reading.held.values())
        return _MemoryRoom(
            pool=pool,
            lowest_pool=min(pool, self._shortage_pool) if now < self._shortage_until else pool,
            reserve=min(_MAX_RESERVE, max(_MIN_RESERVE, _RESERVE_SHARE * reading.limit)) / reading.nodes,
            save_bytes=self._save_bytes // reading.nodes,
            extra_for_setup=0 if reading.ranks is None else max(0, setup_peak - reading.ranks),
            negligible=int(_NEGLIGIBLE_SHARE * self._ranks_peak),
        )

    def _stuck_uses(self, reading: Reading, now: float) -> set[Use]:
        """Return the uses that were given up but do not shrink, such as the copy that a save is writing."""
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
