"""The two records of a stall: what is observed of each rank, and which ranks are to blame.

culprits.py makes a `Diagnosis` from the `ObservedRank`s, and roll_call.py puts it into words.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from zrun.core.ipc.group_position import POINT_TO_POINT, GroupPosition
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.decisions.hang.collective_names import name_collective
from zrun.decisions.hang.stall_terms import NAMED_AFTER_S
from zrun.decisions.hang.timeouts import Limit

_INDIVIDUAL_EVIDENCE: Final = {"not-arrived", "behind", "slow", "stopped", "node-frozen", "early-exit"}
"""The kinds of diagnosis that have evidence against each of their culprits."""


@dataclass(frozen=True, slots=True)
class ObservedRank:
    """One live rank as observed in the current check.

    `is_in_collective`, `awaits_peers` and `awaits_peers_or_device` say that it appears to wait, and each includes the
    one before. They hold for an asynchronous collective too, during which the script runs on. Only
    `is_certainly_blocked` rules that out.
    """

    row: RankRow
    """Its latest heartbeat."""
    node: str
    no_progress_s: float
    """Seconds since its last progress, excluding time in which it was stopped or not observable."""
    limit: Limit
    custom_phase_name: str = ""
    group_positions: Sequence[GroupPosition] = ()
    """Its position in each process group, most recent last; empty until its agent reports them."""
    pipeline_stages: Sequence[int] = ()
    named_after_s: float = NAMED_AFTER_S
    """When its stall is examined even if its `limit` is longer."""
    joins_group: bool = False
    """Before its first step, it waits for the other members of a new process group."""
    tracer: str = ""
    """The debugger or profiler that holds it stopped, if any."""

    @property
    def rank(self) -> int:
        return self.row.rank

    @property
    def is_in_collective(self) -> bool:
        """Whether it is inside a collective, on its host or on its stalled device."""
        if self.device_stalled and any(position.is_inside_collective for position in self.group_positions):
            return True
        return RowFlag.IN_COLLECTIVE in self.row.flags

    @property
    def in_point_to_point(self) -> bool:
        return RowFlag.IN_COLLECTIVE in self.row.flags and self.row.coll_op in POINT_TO_POINT

    @property
    def device_stalled(self) -> bool:
        return RowFlag.DEVICE_STALLED in self.row.flags

    @property
    def awaits_peers(self) -> bool:
        """It is in a collective, or in a *meeting*, one of zrun's own exchanges among all ranks."""
        return self.is_in_collective or self.row.is_in_meeting

    @property
    def awaits_peers_or_device(self) -> bool:
        """It waits for other ranks or for its device, so CPU time may be mere spinning."""
        return self.awaits_peers or self.device_stalled

    @property
    def is_certainly_blocked(self) -> bool:
        """It certainly runs none of the script's code: it is in a meeting, or in a call of a blocking collective."""
        return self.row.is_in_meeting or any(position.is_caller_blocked for position in self.group_positions)

    @property
    def may_be_saving(self) -> bool:
        """Whether its phase or its stack shows a save. A host that spins for its device also counts as AT_WORK."""
        return self.row.phase is Phase.SAVE or (RowFlag.AT_WORK in self.row.flags and not self.device_stalled)

    @property
    def records_collectives(self) -> bool:
        return RowFlag.RECORDER in self.row.flags

    @property
    def collective_label(self) -> str:
        """The collective that it waits in, or else its latest, such as `all_reduce #17`."""
        if self.in_point_to_point:
            return self.row.coll_op
        return name_collective(self.row.coll_op, self.row.collectives_entered, self.group_positions)

    @property
    def is_past_timeout(self) -> bool:
        """Whether it has made no progress for the whole limit of its phase."""
        return self.no_progress_s >= self.limit.seconds

    @property
    def is_stalled(self) -> bool:
        """Whether it has made no progress for long enough to be named, which may be before its phase's limit."""
        return self.is_past_timeout or self.no_progress_s >= self.named_after_s

    @property
    def works(self) -> bool:
        """Whether its agent sees it work. A host that waits for its device or for a new group may merely spin."""
        return RowFlag.ACTIVE in self.row.flags and not (self.device_stalled or self.joins_group)


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """The ranks that cause a stall and the ranks that only wait for them."""

    kind: str
    """What the evidence shows. With two ranks, for example:

        Kind                        Rank 0               Rank 1                 Culprits
        not-arrived                 in all_reduce #17    has left #16           rank 1
        behind                      in all_reduce #17    still in #16           rank 1
        mismatched                  in all_reduce #17    in broadcast #17       both
        stalled-in-collective       in all_reduce #17    in all_reduce #17      both
        inconclusive                in all_reduce #17    has left #17           both
        deadlock                    waits in group A     waits in group B       both
        all-in-loader, all-stuck    has left #16         has left #16           both

    The checks add stopped, node-frozen, early-exit, slow and communicator-error. A stalled GPU can be device-stuck.
    """
    culprits: Sequence[ObservedRank]
    waiting_ranks: Sequence[ObservedRank]
    because: Sequence[str] = ()
    certain: bool = False
    """The culprits cannot unblock themselves."""
    one_rank_per_side: Sequence[int] = ()
    """In a deadlock or mismatch, one rank of each party."""

    @classmethod
    def with_others_waiting(
        cls,
        live_ranks: Sequence[ObservedRank],
        kind: str,
        culprits: Sequence[ObservedRank],
        because: Sequence[str] = (),
    ) -> "Diagnosis":
        """Return a diagnosis in which all of `live_ranks` that are not culprits wait."""
        named = {observed.rank for observed in culprits}
        return cls(kind, culprits, [observed for observed in live_ranks if observed.rank not in named], because)

    @property
    def ambiguous(self) -> bool:
        """Whether the culprits are only candidates, as when all ranks are stalled in the same collective."""
        return len(self.culprits) > 1 and self.kind not in _INDIVIDUAL_EVIDENCE

    @property
    def unblocked_culprits(self) -> list[ObservedRank]:
        """The culprits that neither a collective nor their device keeps from running the script's code."""
        # If other ranks have overtaken a culprit, the collective that it is inside counts as an asynchronous one.
        is_overtaken = self.kind in {"behind", "inconclusive"}
        unblocked = []
        for culprit in self.culprits:
            if culprit.device_stalled:
                continue
            # A pipeline stage can compute during a send or receive.
            is_pipeline_transfer = bool(culprit.pipeline_stages) and culprit.in_point_to_point
            if not culprit.is_in_collective or is_overtaken or is_pipeline_transfer:
                unblocked.append(culprit)
        return unblocked
