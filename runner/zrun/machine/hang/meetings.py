"""Corrects a diagnosis for ranks that wait in a meeting: zrun's own exchange among all ranks, as before a snapshot.

A meeting is not one of the script's collectives, and no verdict names it. A rank in one only waits for the others.
"""

from collections.abc import Sequence

from zrun.core.formatting import format_ranks
from zrun.machine.hang.roll_call import Diagnosis, ObservedRank


def excuse_meetings(diagnosis: Diagnosis, seen: Sequence[ObservedRank]) -> Diagnosis:
    """Take the ranks in a meeting off the suspects, unless they went there without a collective that others are in."""
    met = [s for s in seen if s.row.meeting]
    if len(met) == len(seen) or not any(s.row.meeting for s in diagnosis.culprits):
        return diagnosis
    absent = [s for s in seen if not s.row.meeting]
    culprits = [s for s in diagnosis.culprits if not s.row.meeting]
    ahead = [s for s in absent if s.blocked]
    if culprits or not ahead:
        culprits = [s for s in culprits if not s.blocked] or culprits or absent
        kind = "device-stuck" if culprits[0].device_stalled else "behind" if culprits[0].blocked else "not-arrived"
        return Diagnosis.among(seen, kind, culprits)
    skipped = diagnosis.culprits
    reason = (
        f"different collectives: {format_ranks(s.rank for s in ahead)} {ahead[0].place}; "
        f"{format_ranks(s.rank for s in skipped)} went on without it"
    )
    culprits = ahead if len(ahead) <= len(skipped) else list(skipped)
    return Diagnosis.among(seen, "mismatched", culprits, [reason])
