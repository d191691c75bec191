"""A hang detector with a clock, and the heartbeats that tests give it."""

from collections.abc import Sequence
from functools import reduce
from operator import or_
from typing import Any

from msgspec.structs import replace
from tests.decisions.playbook import suspects

from zrun.core.batches.batch_id import BatchId
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.decisions.events import Suspected, Suspended
from zrun.decisions.hang.detector import HangDetector
from zrun.spec.job import Watchdog

F = RowFlag
USUAL = F.ALIVE | F.STOPS_AT_STEP | F.RECORDER | F.STEPPING
BATCH = BatchId(0, 41, 0x7F3A9C21)


def row(rank: int, age: float, *flags: RowFlag, **more: Any) -> RankRow:
    """A rank in step 41 that has shown no progress for `age` seconds and is in no collective."""
    known: dict[str, Any] = {
        "pid": 100 + rank,
        "step": 41,
        "phase": Phase.STEP,
        "batch": BATCH,
        "phase_age_s": 60.0,
        "step_s": 0.05,
        "collectives_entered": 16,
        "coll_age_s": age,
        "coll_op": "all_reduce",
        "cpu_cores_used": 0.01,
        "state": "S",
    }
    if more.get("cpu_cores_used", 0.0) >= 0.1 or F.IO_MOVING in flags:  # its agent sees that as work
        flags = (*flags, F.ACTIVE)
    return RankRow(rank=rank, progress_age_s=age, flags=reduce(or_, flags, USUAL), **(known | more))


def inside(rank: int, age: float, **more: Any) -> RankRow:
    return row(rank, age, F.IN_COLLECTIVE, **({"collectives_entered": 17} | more))


class Watch:
    """A judge that has seen this job step at 50 ms, and a clock."""

    def __init__(self, watchdog: Watchdog | None = None, *, warm: bool = True, ranks: int = 4) -> None:
        self.judge = HangDetector(watchdog or Watchdog(), attempt=1)
        self.now = 1000.0
        if warm:
            for step in (1, 2, 8, 28, 41):
                assert self.look([row(r, 0.01, step=step, cpu_cores_used=0.9) for r in range(ranks)]) == []

    def look(
        self, rows: Sequence[RankRow], after: float = 0.25, *, stale: float = 0.0, nodes: str = "aaaaaaaa"
    ) -> list[Suspected | Suspended]:
        self.now += after
        ages = dict.fromkeys(range(len(nodes)), stale)
        names = dict(enumerate(nodes))
        own = {r.rank: "tokenize" for r in rows if r.phase is Phase.OWN}
        return self.judge.check_ranks({r.rank: r for r in rows}, self.now, ages, names, 0, own)

    def named(self, rows: Sequence[RankRow], **more: Any) -> Suspected:
        [found] = self.look(rows, **more)
        assert isinstance(found, Suspected)
        assert not found.cleared
        assert self.look(rows, **more) == [], "said twice"
        return found


def gone(rank: int) -> RankRow:
    return RankRow(
        rank, 0, 41, Phase.DONE, BATCH, 0.1, 0.1, 0.05, 16, 0.1, "all_reduce", 0.0, "?", F.FINISHED | F.RECORDER
    )


def stall(attempt=1, **fields):
    return replace(suspects(attempt), **({"timeout_s": 900.0} | fields))
