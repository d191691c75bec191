"""The ranks that a *tracer* holds stopped: a debugger or a profiler that has attached through ptrace, such as gdb.

Their owner has paused them on purpose, and the tracer will let them go on. So they prove no hang. While a rank is held,
only another's collective timeout ends the attempt, and afterwards that time counts towards no stall.
"""

from collections.abc import Sequence
from dataclasses import replace

from zrun.decisions.hang.diagnosis import Diagnosis, ObservedRank
from zrun.decisions.hang.proofs import STOPPED_S


def describe_holds(ranks: Sequence[ObservedRank]) -> str:
    """Return `gdb (pid 123) has paused rank 1`, or "". A sampling profiler's short stops are left out."""
    return ", ".join(
        f"{observed.tracer} has paused rank {observed.rank}"
        for observed in ranks
        if observed.tracer and observed.row.stopped_s >= STOPPED_S
    )


def blame_traced(diagnosis: Diagnosis, live_ranks: Sequence[ObservedRank]) -> Diagnosis:
    """Single out the culprits that are held. One that was stopped inside a collective looks like those that wait."""
    held = [observed for observed in diagnosis.culprits if describe_holds([observed])]
    if not held:
        return diagnosis
    if len(held) < len(diagnosis.culprits):
        diagnosis = Diagnosis.with_others_waiting(live_ranks, "behind", held)
    return replace(diagnosis, because=[describe_holds(held), *diagnosis.because])
