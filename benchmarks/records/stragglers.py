"""Replays three slow jobs of ByteDance through the straggler detector. It needs pyarrow.

    python -m benchmarks.records.stragglers StragglerAnalysis/data [--without-stages]

The traces are from github.com/ByteDance-Seed/StragglerAnalysis (Apache-2.0), and so are the causes in JOBS. They have
the start and the duration of each operation, for one rank of each tensor-parallel group.

A rank's own time in a step is that of its forward and backward passes and its optimizer, and it waits for the rest.
A trace samples 32 to 44 steps and the detector needs 50, so the steps are repeated. `--without-stages` shows what
happens in a program whose pipeline stages zrun does not know.
"""

import argparse
import sys
from collections import defaultdict
from itertools import cycle, islice
from pathlib import Path

from pyarrow import parquet

from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.ipc.time_account import SEES_WAITS, Account, Part, sum_accounts
from zrun.decisions.hang.stragglers import StragglerDetector

JOBS = {
    "AR": ("one worker was slowed down", {0}),
    "ST": ("the last pipeline stage has more work", set()),
    "SE": ("sequence lengths vary, and the last stage has more work", set()),
}
"""Each trace's cause, and its slow workers."""
OWN_WORK = {"forward-compute", "backward-compute", "optimizer"}
STEPS = 500
RANKS_PER_NODE = 8


def read_steps(operations: list[dict]) -> list[dict[int, Account]]:
    """Return what each rank has spent in each step."""
    by_step = defaultdict(list)
    for operation in operations:
        by_step[operation["step"]].append(operation)
    steps = []
    for _, inside in sorted(by_step.items()):
        step_s = max(one["start_ts"] + one["duration"] for one in inside) - min(one["start_ts"] for one in inside)
        own_s = defaultdict(float)
        for one in inside:
            own_s[one["rank"]] += one["duration"] * (one["optype"] in OWN_WORK)
        steps.append({rank: make_account(step_s, max(0.0, step_s - seconds)) for rank, seconds in own_s.items()})
    return steps


def make_account(step_s: float, waited_s: float) -> Account:
    return Account(SEES_WAITS, 1, step_s, tuple(waited_s * (part is Part.RANKS) for part in Part))


def make_row(rank: int, step: int, spent: Account) -> RankRow:
    return RankRow(
        rank=rank,
        pid=1000 + rank,
        step=step,
        phase=Phase.STEP,
        batch=None,
        progress_age_s=0.0,
        phase_age_s=0.0,
        step_s=spent.total_s,
        collectives_entered=step,
        coll_age_s=0.0,
        coll_op="all_reduce",
        cpu_cores_used=1.0,
        state="R",
        flags=RowFlag.ALIVE | RowFlag.RECORDER | RowFlag.STEPPING,
        wait_share=spent.share(Part.RANKS),
    )


def replay(steps: list[dict[int, Account]], stages: dict[int, list[int]]) -> dict:
    """Return each straggler as it was first reported, and the step, by its name."""
    detector = StragglerDetector()
    detector.pipeline_stages = stages
    nodes = {rank: f"n{rank // RANKS_PER_NODE}" for rank in steps[0]}
    totals = {rank: make_account(0.0, 0.0)._replace(steps=0) for rank in nodes}
    found = {}
    for step, spent in enumerate(islice(cycle(steps), STEPS), 1):
        totals = {rank: sum_accounts([totals[rank], spent[rank]]) for rank in nodes}
        rows = {rank: make_row(rank, step, spent[rank]) for rank in nodes}
        for slow in detector.update_stragglers(rows, nodes, accounts=totals.copy):
            found.setdefault(slow.who, (step, slow))
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="the folder with trace-AR.parquet")
    parser.add_argument("--without-stages", action="store_true")
    options = parser.parse_args()
    right = 0
    for name, (cause, slow_workers) in JOBS.items():
        operations = parquet.read_table(options.folder / f"trace-{name}.parquet").to_pylist()
        steps = read_steps(operations)
        stages = {} if options.without_stages else {one["rank"]: [one["stage"]] for one in operations}
        found = replay(steps, stages).values()
        named = {rank for _, slow in found if not slow.stages for rank in slow.ranks}
        right += named == slow_workers
        print(f"{name}: {len(steps[0])} workers, {len(steps)} steps; {cause}")
        for step, slow in found:
            print(f"  step {step}: {slow.text}")
        print(f"  slow workers named: {len(named)}{' MISSED' * (named != slow_workers)}")
    print(f"{right} of {len(JOBS)} right")
    return int(right < len(JOBS))


if __name__ == "__main__":
    sys.exit(main())
