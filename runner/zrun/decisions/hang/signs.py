"""Finds evidence of a hang other than missing progress, and derives the kind of hang and the confidence."""

from collections.abc import Sequence
from typing import Final

from zrun.core.ipc.rows import RowFlag
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.hang.collective_rate import IDLE_CPU
from zrun.decisions.hang.roll_call import Diagnosis, ObservedRank
from zrun.decisions.hang.timeouts import Limit

PROVED: Final = "proved"
LIKELY: Final = "likely"
UNSURE: Final = "unsure"
_REFINABLE_KINDS: Final = {"not-arrived", "behind", "all-stuck"}


def classify_hang(diagnosis: Diagnosis) -> str:
    """Return the kind of hang, refined by the culprits' process state where that is more specific."""
    if diagnosis.kind not in _REFINABLE_KINDS:
        return diagnosis.kind
    if all(RowFlag.GIL_HELD in s.row.flags for s in diagnosis.culprits):
        return "gil-held"
    if all(s.row.state == "D" for s in diagnosis.culprits):
        return "uninterruptible"
    if diagnosis.kind == "not-arrived" and all(RowFlag.IN_LOADER in s.row.flags for s in diagnosis.culprits):
        return "in-loader"
    return diagnosis.kind


def narrow_suspects(diagnosis: Diagnosis) -> Diagnosis:
    """When no collective identifies a culprit, select the ranks in state D or blocked on the GIL."""
    if diagnosis.waiting or diagnosis.kind != "all-stuck":
        return diagnosis
    for stuck in (
        [s for s in diagnosis.culprits if s.row.state == "D"],
        [s for s in diagnosis.culprits if RowFlag.GIL_HELD in s.row.flags],
    ):
        if stuck and len(stuck) < len(diagnosis.culprits):
            return Diagnosis.among(diagnosis.culprits, "behind", stuck)
    return diagnosis


def find_second_signs(diagnosis: Diagnosis, limit: Limit) -> list[str]:
    """Describe the evidence that corroborates the lack of progress."""
    signs = list(diagnosis.because)
    patient = min(1.0, limit.seconds / 2)
    if diagnosis.waiting and not signs and all(s.quiet_s >= patient for s in diagnosis.waiting):
        signs.append(f"{format_ranks(s.rank for s in diagnosis.waiting)} blocked waiting for it")
    if all(s.row.cpu < IDLE_CPU for s in diagnosis.culprits):
        signs.append("no CPU used since the last report")
    if all(s.row.state == "D" for s in diagnosis.culprits):
        signs.append("in uninterruptible sleep (state D): a disk or network file system is not responding")
    if all(RowFlag.GIL_HELD in s.row.flags for s in diagnosis.culprits):
        signs.append("its interpreter is blocked: native code holds the GIL, so no Python thread can run")
    return signs


def confidence_of(diagnosis: Diagnosis, seen: Sequence[ObservedRank], signs: Sequence[str], *, provable: bool) -> str:
    """Return the confidence that the suspects are the cause."""
    if provable:
        return PROVED
    if diagnosis.kind == "inconclusive" or not signs or not all(s.recorded for s in seen):
        return UNSURE
    return LIKELY
