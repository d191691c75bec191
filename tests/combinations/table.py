"""Generates the table: a few rows in which every possible pair of values occurs.

`python -m tests.combinations.table` prints it.
"""

import functools
import hashlib
import itertools
from typing import NamedTuple

FACTORS = {
    "loop": ("trainer", "lightning", "session", "dcp"),
    "sharding": ("ddp", "fsdp1", "fsdp2", "zero2", "zero3"),
    "weights": ("float32", "bf16", "lora"),
    "data": ("list", "workers", "stream"),
    "start": ("file", "launcher", "slurm", "tasks"),
    "event": ("kill", "hang", "term", "node", "resize"),
    "snapshots": ("default", "none"),
}
"""No two factors have a value of the same name, so a pair of values needs no factors' names."""

IMPOSSIBLE = {
    ("dcp", "zero2"): "DCP cannot read DeepSpeed's partitions of the optimizer; only the engine saves them",
    ("dcp", "zero3"): "DCP cannot read DeepSpeed's partitions of the weights; only the engine saves them",
    ("dcp", "default"): "zrun takes no snapshots of a plain loop, so its rows count as having none",
}

SEED = 1
"""Breaks ties between rows. Every seed covers all pairs, and this one generates only 25 rows, which is the minimum."""


class Row(NamedTuple):
    loop: str
    sharding: str
    weights: str
    data: str
    start: str
    event: str
    snapshots: str

    @property
    def name(self):
        return "-".join(self)

    @property
    def nodes(self):
        """Every job begins with two ranks. Each task of srun counts as a node."""
        if self.start in ("slurm", "tasks") or self.event == "node":
            return 2
        return 1

    @property
    def is_elastic(self):
        """Under Slurm, a job gets another size by losing a node. Elsewhere the user gives it a third rank."""
        return self.event == "resize" and self.start == "slurm"

    @property
    def final_ranks(self):
        if self.is_elastic:
            return 1
        if self.event == "resize":
            return 3
        return 2

    @property
    def is_preempted(self):
        return self.event in ("term", "resize") and not self.is_elastic

    @property
    def source(self):
        """What the job must resume from: the save at its preemption, a snapshot, or its last regular save."""
        if self.is_preempted and self.loop != "dcp":
            return "preemption"
        if self.snapshots == "default":
            return "snapshot"
        return "regular"


TASK_ROWS = (
    Row("lightning", "fsdp1", "float32", "workers", "tasks", "kill", "default"),
    Row("trainer", "zero3", "bf16", "stream", "tasks", "hang", "default"),
    Row("trainer", "zero2", "lora", "list", "tasks", "term", "none"),
    Row("dcp", "fsdp2", "bf16", "list", "tasks", "node", "none"),
    Row("session", "ddp", "float32", "workers", "tasks", "resize", "default"),
)
"""The pairs of one task per rank. They are listed, because a further value would change all generated rows."""


def _pairs(row):
    return set(itertools.combinations(row, 2))


@functools.cache
def rows(seed=SEED):
    """Keep adding the row with the most missing pairs.

    Each sharding must meet each event, which takes the most rows. So a row with such a new pair always comes first.
    """
    candidates = [Row(*values) for values in itertools.product(*FACTORS.values()) if "tasks" not in values]
    candidates.sort(key=lambda row: hashlib.sha256(f"{seed} {row.name}".encode()).digest())
    pairs_by_row = {row: _pairs(row) for row in candidates if _pairs(row).isdisjoint(IMPOSSIBLE)}
    missing = set().union(*pairs_by_row.values())

    def gain(row):
        return (row.sharding, row.event) in missing, len(pairs_by_row[row] & missing)

    table = []
    while missing:
        best_row = max(pairs_by_row, key=gain)
        table.append(best_row)
        missing -= pairs_by_row[best_row]
    return sorted([*table, *TASK_ROWS])


if __name__ == "__main__":
    print("\n".join(row.name for row in rows()))
