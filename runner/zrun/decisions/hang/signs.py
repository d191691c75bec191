"""Finds evidence of a hang other than missing progress, and derives the kind of hang and the confidence.

A long step also shows no progress. zrun therefore looks for a *second sign*, such as an idle CPU or peers that
wait, before it suspects a rank. State D is the kernel's uninterruptible sleep.
"""

from collections.abc import Sequence
from typing import Final

from zrun.core.ipc.rows import RowFlag
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.hang.collective_rate import IDLE_CPU
from zrun.decisions.hang.diagnosis import Diagnosis, ObservedRank
from zrun.decisions.hang.timeouts import Limit

PROVED: Final = "proved"
LIKELY: Final = "likely"
UNSURE: Final = "unsure"
_REFINABLE_KINDS: Final = {"not-arrived", "behind", "all-stuck"}
"""The kinds that name no cause: a rank has not reached its peers' collective, lags behind them, or all stand still."""


def classify_hang(diagnosis: Diagnosis) -> str:
    """Return the kind of hang, refined by the culprits' process state where that is more specific."""
    if diagnosis.kind not in _REFINABLE_KINDS:
        return diagnosis.kind
    if all(RowFlag.GIL_HELD in observed.row.flags for observed in diagnosis.culprits):
        return "gil-held"
    if all(observed.row.state == "D" for observed in diagnosis.culprits):
        return "uninterruptible"
    are_in_loader = all(RowFlag.IN_LOADER in observed.row.flags for observed in diagnosis.culprits)
    if diagnosis.kind == "not-arrived" and are_in_loader:
        return "in-loader"
    return diagnosis.kind


def narrow_suspects(diagnosis: Diagnosis) -> Diagnosis:
    """When no collective identifies a culprit, select those absent from a new group, in state D or without the GIL."""
    if diagnosis.waiting_ranks or diagnosis.kind != "all-stuck":
        return diagnosis

    absent = [observed for observed in diagnosis.culprits if not observed.joins_group]
    uninterruptible = [observed for observed in diagnosis.culprits if observed.row.state == "D"]
    gil_blocked = [observed for observed in diagnosis.culprits if RowFlag.GIL_HELD in observed.row.flags]
    for stuck in (absent, uninterruptible, gil_blocked):
        # A state that all suspects share singles out none of them.
        if stuck and len(stuck) < len(diagnosis.culprits):
            return Diagnosis.with_others_waiting(diagnosis.culprits, "behind", stuck)
    return diagnosis


def find_second_signs(diagnosis: Diagnosis, limit: Limit) -> list[str]:
    """Describe the evidence that corroborates the lack of progress."""
    signs = list(diagnosis.because)
    min_wait_s = min(1.0, limit.seconds / 2)
    # Waiting peers are a sign if the diagnosis gives no reason itself, and if they have not only just arrived.
    if (
        diagnosis.waiting_ranks
        and not signs
        and all(observed.no_progress_s >= min_wait_s for observed in diagnosis.waiting_ranks)
    ):
        signs.append(f"{format_ranks(observed.rank for observed in diagnosis.waiting_ranks)} blocked waiting for it")
    if all(observed.row.cpu_cores_used < IDLE_CPU for observed in diagnosis.culprits):
        signs.append("no CPU used since the last report")
    if all(observed.row.state == "D" for observed in diagnosis.culprits):
        signs.append("in uninterruptible sleep (state D): a file system or the GPU's driver is not responding")
    if all(RowFlag.GIL_HELD in observed.row.flags for observed in diagnosis.culprits):
        signs.append("its interpreter is blocked: native code holds the GIL, so no Python thread can run")
    return signs


def confidence_of(
    diagnosis: Diagnosis, live_ranks: Sequence[ObservedRank], signs: Sequence[str], *, provable: bool
) -> str:
    """Return the confidence that the suspects are the cause."""
    if provable:
        return PROVED
    if diagnosis.kind == "inconclusive" or not signs:
        return UNSURE
    # A rank that does not record its collectives looks like a suspect even if it only waits in one.
    if not all(observed.records_collectives for observed in live_ranks):
        return UNSURE
    return LIKELY
