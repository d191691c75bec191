"""Splits stalled ranks into suspects and the ranks that wait for them, and summarizes this in one line.

The functions are stateless. stall_checks.py decides whether a stall has lasted long enough to report.

A rank's `row` is its latest heartbeat, in which `coll_seq` counts the collectives that it has entered.

`diagnose_stall` makes the split. The functions from `collective_of` on word it as the *roll call*, such as `3 of 4
ranks in all_reduce #17; rank 2 missing`.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from zrun.core.ipc.group_position import POINT_TO_POINT, GroupPosition
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.hang.collective_names import name_collective
from zrun.decisions.hang.collective_rate import IDLE_CPU
from zrun.decisions.hang.timeouts import Limit
from zrun.decisions.hang.wait_graph import find_wait_cause

BUSY_CPU: Final = 0.8
"""The cores from which a rank is described as busy, even if its main thread is not running."""
_INDIVIDUAL_EVIDENCE: Final = {"not-arrived", "behind", "slow", "stopped", "node-frozen", "early-exit"}
"""The kinds of diagnosis that have evidence against each of their culprits."""
_MAX_LISTED_RANKS: Final = 4
"""The maximum number of ranks to describe individually."""


@dataclass(frozen=True, slots=True)
class ObservedRank:
    """One live rank as observed in the current check.

    `inside`, `awaits_peers` and `blocked` say that it appears to wait, and each includes the one before. They hold for
    an asynchronous collective too, during which the script runs on. Only `is_held` rules that out.
    """

    row: RankRow
    node: str
    quiet_s: float
    """Seconds since its last progress, excluding time in which it was stopped or not observable."""
    limit: Limit
    own_phase: str = ""
    """The name of its custom phase, if it is in one."""
    standings: Sequence[GroupPosition] = ()
    """Its position in each process group, most recent last; empty until its agent reports them."""
    stages: Sequence[int] = ()
    """The pipeline stages that it runs."""

    @property
    def rank(self) -> int:
        return self.row.rank

    @property
    def inside(self) -> bool:
        """Whether it is inside a collective, on its host or on its stalled device."""
        if self.device_stalled and any(standing.inside for standing in self.standings):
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
        return self.inside or self.row.meeting

    @property
    def blocked(self) -> bool:
        """It waits for other ranks or for its device, so CPU time may be mere spinning."""
        return self.awaits_peers or self.device_stalled

    @property
    def is_held(self) -> bool:
        """It certainly runs none of the script's code: it is in a meeting, or in a call of a blocking collective."""
        return self.row.meeting or any(standing.blocking for standing in self.standings)

    @property
    def recorded(self) -> bool:
        """Whether its collectives are recorded."""
        return RowFlag.RECORDER in self.row.flags

    @property
    def place(self) -> str:
        """The collective that it waits in, or else its latest, such as `all_reduce #17`."""
        if self.in_point_to_point:
            return self.row.coll_op
        return name_collective(self.row.coll_op, self.row.coll_seq, self.standings)

    @property
    def over(self) -> bool:
        """Whether it has made no progress for the whole limit of its phase."""
        return self.quiet_s >= self.limit.seconds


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

    The checks add stopped, node-frozen, early-exit, slow and communicator-error. device_stall.py adds device-stuck.
    """
    culprits: Sequence[ObservedRank]
    waiting: Sequence[ObservedRank]
    because: Sequence[str] = ()
    certain: bool = False
    """The culprits cannot unblock themselves."""
    sides: Sequence[int] = ()
    """In a deadlock or mismatch, one rank of each party."""

    @classmethod
    def among(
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
        """The culprits are only candidates."""
        return len(self.culprits) > 1 and self.kind not in _INDIVIDUAL_EVIDENCE

    @property
    def free(self) -> list[ObservedRank]:
        """The culprits that neither a collective nor their device keeps from running the script's code."""
        # If other ranks have overtaken a culprit, the collective that it is inside counts as an asynchronous one.
        is_overtaken = self.kind in {"behind", "inconclusive"}
        free_ranks = []
        for culprit in self.culprits:
            if culprit.device_stalled:
                continue
            # A pipeline stage can compute during a send or receive.
            is_pipeline_transfer = bool(culprit.stages) and culprit.in_point_to_point
            if not culprit.inside or is_overtaken or is_pipeline_transfer:
                free_ranks.append(culprit)
        return free_ranks


def diagnose_stall(live_ranks: Sequence[ObservedRank]) -> Diagnosis:
    """Split the live ranks into culprits and those that wait for them, by the best evidence that there is."""
    # The wait graph follows who waits for whom across process groups. It needs every rank's positions in its groups.
    recorded = all(observed.recorded for observed in live_ranks)
    cause = None
    if recorded and all(observed.standings for observed in live_ranks):
        cause = find_wait_cause({observed.rank: observed.standings for observed in live_ranks})

    # Sends and receives have their own rules, unless the graph blames only ranks that are in neither.
    point_to_point_ranks = {observed.rank for observed in live_ranks if observed.in_point_to_point}
    if recorded and point_to_point_ranks and (cause is None or point_to_point_ranks.intersection(cause.culprits)):
        return _diagnose_point_to_point(live_ranks)
    if cause is not None:
        culprits = [observed for observed in live_ranks if observed.rank in cause.culprits]
        diagnosis = Diagnosis.among(live_ranks, cause.kind, culprits, cause.because)
        return replace(diagnosis, certain=cause.certain, sides=cause.sides)

    # Ranks that take steps without any collective wait for nobody, so each is judged by its own limit.
    are_independent = recorded and all(observed.row.step and not observed.row.coll_seq for observed in live_ranks)
    if are_independent:
        culprits = [observed for observed in live_ranks if observed.over] or list(live_ranks)
        return Diagnosis(_classify_uniform_stall(live_ranks, inside=False), culprits, [])

    return _diagnose_by_counts(live_ranks, recorded=recorded)


def _diagnose_by_counts(live_ranks: Sequence[ObservedRank], *, recorded: bool) -> Diagnosis:
    """Treat all ranks as one group, and blame those that have entered fewer collectives, or else fewer steps."""
    inside = [observed for observed in live_ranks if observed.inside]
    outside = [observed for observed in live_ranks if not observed.inside]
    if inside and outside:
        furthest = max(observed.row.coll_seq for observed in inside)
        absent = [observed for observed in outside if observed.row.coll_seq < furthest]
        if not absent:
            reason = f"{format_ranks(observed.rank for observed in outside)} advanced beyond the others"
            return Diagnosis("inconclusive", list(live_ranks), [], [reason])
        return Diagnosis.among(live_ranks, "not-arrived", absent)

    if recorded and len({observed.row.coll_seq for observed in live_ranks}) > 1:
        least = min(observed.row.coll_seq for observed in live_ranks)
        # Here either all ranks are inside a collective, or none is.
        kind = "behind" if inside else "not-arrived"
        culprits = [observed for observed in live_ranks if observed.row.coll_seq == least]
        return Diagnosis.among(live_ranks, kind, culprits)
    if len({observed.row.step for observed in live_ranks}) > 1:
        least = min(observed.row.step for observed in live_ranks)
        culprits = [observed for observed in live_ranks if observed.row.step == least]
        return Diagnosis.among(live_ranks, "behind", culprits)
    return Diagnosis(_classify_uniform_stall(live_ranks, bool(inside)), list(live_ranks), [])


def _diagnose_point_to_point(live_ranks: Sequence[ObservedRank]) -> Diagnosis:
    """Find the ranks that wait for nobody. Counts of sends and receives cannot be compared between ranks."""
    outside = [observed for observed in live_ranks if not observed.inside]
    transferring = [observed for observed in live_ranks if observed.in_point_to_point]
    # A pipeline stage computes while its last send is pending, so only a receive shows that it waits.
    sending = [observed for observed in transferring if observed.stages and observed.row.coll_op == "send"]
    # Blame the ranks that are least likely to be waiting.
    culprits = outside or sending or transferring
    named = {observed.rank for observed in culprits}
    waiting = [observed for observed in live_ranks if observed.rank not in named]

    # The culprits are clear if others wait for them, and they are outside any collective or there is only one.
    if waiting and (outside or len(culprits) == 1):
        return Diagnosis("not-arrived", culprits, waiting)
    if waiting or any(observed.stages for observed in live_ranks):
        return Diagnosis("inconclusive", culprits, waiting, [_by_collective(live_ranks)])
    return Diagnosis("stalled-in-collective", culprits, [])


def _classify_uniform_stall(live_ranks: Sequence[ObservedRank], inside: bool) -> str:
    """Return the kind of a stall in which no rank lags. With `inside`, all ranks are in a collective."""
    if inside:
        ops = {observed.row.coll_op for observed in live_ranks}
        return "mismatched" if len(ops) > 1 and not ops & POINT_TO_POINT else "stalled-in-collective"
    return "all-in-loader" if all(RowFlag.IN_LOADER in observed.row.flags for observed in live_ranks) else "all-stuck"


def collective_of(diagnosis: Diagnosis) -> str | None:
    """Return the most common collective of the waiting ranks, or else of the culprits: `all_reduce #17`."""
    place = _most_common_collective(diagnosis.waiting)
    # The culprits' last collective is worth naming only if one of them is still blocked.
    if place is None and any(culprit.blocked for culprit in diagnosis.culprits):
        return _most_common_collective(diagnosis.culprits)
    return place


def _most_common_collective(ranks: Sequence[ObservedRank]) -> str | None:
    places = Counter(
        observed.place
        for observed in _without_bystanders(ranks)
        if observed.recorded and observed.row.coll_seq and not observed.row.meeting
    )
    return places.most_common(1)[0][0] if places else None


def _without_bystanders(group: Sequence[ObservedRank]) -> Sequence[ObservedRank]:
    """Return the ranks that count toward "3 of 4 ranks in all_reduce #17".

    A rank whose device is stalled outside any collective, as behind a receive, is left out if others are inside one.
    """
    if not any(observed.inside for observed in group):
        return group
    return [observed for observed in group if observed.inside or not observed.device_stalled]


def summarize_stall(diagnosis: Diagnosis, total: int) -> str:
    """Summarize a stall: `3 of 4 ranks in all_reduce #17; rank 2 missing (phase step, step 41, batch …)`."""
    culprits = diagnosis.culprits
    waiting = diagnosis.waiting
    because = "; ".join(diagnosis.because)
    who = format_ranks(observed.rank for observed in culprits)
    others = f"{len(_without_bystanders(waiting))} of {total} ranks"
    who_or_all = who
    if len(culprits) == total:
        who_or_all = f"all {total} ranks" if total > 1 else "the only rank"

    place = collective_of(diagnosis)
    duration = f"{min(observed.quiet_s for observed in culprits):.1f} s"
    details = format_details(culprits)
    first_details = format_details(culprits[:1])
    sides = [observed for observed in (*culprits, *waiting) if observed.rank in diagnosis.sides]
    side_details = format_details(sorted(sides, key=lambda observed: observed.rank) or culprits)

    match diagnosis.kind:
        case "not-arrived" if place:
            verb = "in" if any(observed.blocked for observed in waiting) else "past the entry of"
            return f"{others} {verb} {place}; {who} missing{details}"
        case "not-arrived" | "behind" if waiting and all(observed.row.meeting for observed in waiting):
            return f"{others} waiting; {who} missing{details}"
        case "behind" if place and culprits[0].inside and RowFlag.GIL_HELD in culprits[0].row.flags:
            # Without the GIL, the rank cannot record that it has left its last collective.
            return f"{others} in {place}; {who} missing{details}"
        case "behind" if place and culprits[0].inside:
            return f"{others} in {place}; {who} still in {culprits[0].place}{details}"
        case "device-stuck" if all(observed.row.meeting for observed in waiting):
            return f"the device of {who} is stuck{details}"
        case "device-stuck":
            return f"{others} in {place}; the device of {who} is stuck before it{details}"
        case "stalled-in-collective" if culprits[0].device_stalled:
            return f"{who_or_all} stalled for {duration} after reaching {place}{first_details}"
        case "stalled-in-collective":
            return f"all {total} ranks in {place} for {duration} without completing it{first_details}"
        case "mismatched":
            difference = (
                diagnosis.because[0] if diagnosis.because else f"different collectives: {_by_collective(culprits)}"
            )
            return f"ranks are in {difference}{side_details}"
        case "deadlock":
            return f"{who} wait for each other across groups: {because}{side_details}"
        case "inconclusive":
            return f"{who} without progress for {duration} with no clear cause: {because}{details}"
        case "all-in-loader":
            return f"{who_or_all} in the data loader for {duration}{first_details}"
        case "all-stuck":
            return f"{who_or_all} without progress for {duration}, none in a collective{first_details}"
        case _:
            furthest = max((observed.row.step for observed in waiting), default=0)
            return f"{who} behind: no progress for {duration}{details}, others at step {furthest}"


def format_details(group: Sequence[ObservedRank]) -> str:
    """Format ` (phase step, step 41, batch …)` for one rank, or for the first few of several."""
    positions = [_describe_position(observed) for observed in group[:_MAX_LISTED_RANKS]]
    if len(group) == 1:
        return f" ({positions[0]})"
    listed = "; ".join(f"{observed.rank}: {text}" for observed, text in zip(group, positions, strict=False))
    more = f"; and {len(group) - _MAX_LISTED_RANKS} more" if len(group) > _MAX_LISTED_RANKS else ""
    return f" ({listed}{more})"


def describe_rank(row: RankRow, own_phase: str = "", standings: Sequence[GroupPosition] = ()) -> str:
    """Describe one rank: `rank 2: alive, phase step, step 41, batch …, in all_reduce #17, …`."""
    # The node and the limit are placeholders, which the description does not use.
    observed = ObservedRank(row, "", row.age_s, Limit("", 0.0, ""), own_phase, standings)
    if RowFlag.FAILED in row.flags:
        state = "failed"
    elif RowFlag.FINISHED in row.flags:
        state = "finished"
    elif RowFlag.ALIVE in row.flags:
        state = "alive"
    else:
        state = "absent"

    where = f"in {observed.place}" if observed.inside else "in no collective"
    if row.coll_seq and not observed.inside:
        where += f" (last {observed.place})"
    return f"rank {row.rank}: {state}, {_describe_position(observed)}, {where}, last progress {row.age_s:.1f} s before"


def _describe_position(observed: ObservedRank) -> str:
    row = observed.row
    parts = [f"phase {observed.own_phase or row.phase.label}"]
    if observed.stages:
        parts.insert(0, f"pipeline stage {' or '.join(map(str, observed.stages))}")
    # `row.state` is the process's state in /proc: T is stopped, D is uninterruptible sleep, and R is running.
    if observed.device_stalled and row.state != "T":
        return f"{', '.join(parts)}, device stalled, host at step {row.step}"

    if row.step:
        parts.append(f"step {row.step}")
    if row.batch is not None:
        parts.append(f"batch {row.batch}")
    if RowFlag.IN_LOADER in row.flags:
        parts.append("in its data loader")
    if RowFlag.GIL_HELD in row.flags:
        parts.append("alive, interpreter blocked (GIL)")

    if row.state == "D":
        parts.append("in uninterruptible sleep")
    elif row.state == "T":
        parts.append(f"stopped for {row.stopped_s:.1f} s")
    elif row.cpu >= (IDLE_CPU if row.state == "R" else BUSY_CPU):  # a loaded host gives no rank a full core
        parts.append(f"busy with {row.cpu:.1f} cores")
    return ", ".join(parts)


def _by_collective(group: Sequence[ObservedRank]) -> str:
    """List the ranks by their collective: `rank 0 in all_reduce #17; rank 1 in broadcast #17`."""
    places: dict[str, list[int]] = {}
    for observed in group:
        places.setdefault(observed.place, []).append(observed.rank)
    return "; ".join(f"{format_ranks(ranks)} in {place}" for place, ranks in places.items())
