"""The input and the result of the hang detector's checks, which are in proofs.py and stall_checks.py."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from msgspec import structs

from zrun.core.ipc.meetings import MeetingPosition
from zrun.core.ipc.rows import RowFlag
from zrun.decisions.events import Suspected
from zrun.decisions.hang.diagnosis import Diagnosis, ObservedRank
from zrun.decisions.hang.observer import RankHistory
from zrun.decisions.hang.roll_call import collective_of, list_waiters
from zrun.decisions.hang.signs import PROVED, classify_hang
from zrun.decisions.hang.stall import Stall, has_new_facts
from zrun.decisions.hang.timeouts import Limit, Limits
from zrun.spec.job import Watchdog
from zrun.wire.report import Wait

EXIT_WINDOW_S: Final = 5.0
"""How long the others may stay in a collective after a rank has exited, before that proves a hang."""
SLOW_S: Final = 10.0
"""The minimum wait before a rank is reported as slow."""
MEETING: Final = "a wait for all ranks"
"""What messages call a *meeting*, one of zrun's own exchanges among the ranks."""
DELIBERATE_WAITS: Final = {
    Wait.LISTENS: "listens for connections",
    Wait.READS_STDIN: "reads standard input",
    Wait.CHILD: "has started a child process",
    Wait.TRAFFIC: "keeps exchanging data with a server",
}


@dataclass(frozen=True, slots=True)
class CheckContext:
    """What a check knows besides the ranks' latest heartbeats."""

    attempt: int
    watchdog: Watchdog
    limits: Limits
    collective_wait_limit: Limit
    """The collective timeout."""
    histories: Mapping[int, RankHistory]
    deliberate_waits: Mapping[int, Wait]
    """How each stalled rank waits on purpose, if it does."""
    meeting_positions: Mapping[int, MeetingPosition]
    uses_session: bool
    """Whether the script uses Session."""
    group_timeouts: Mapping[int, tuple[float, float]]
    """By process group: the timeout that it has, and the one that it would have without zrun."""
    gpus_work: bool = False
    """Whether one of the job's GPUs reads or writes its memory."""
    gaps_s: float = 0.0
    """The attempt's time in gaps (gaps.py)."""

    def waits_for_own_kernels(self, observed: ObservedRank) -> bool:
        """Whether the rank's device is stalled, and has no peer to wait for."""
        return observed.device_stalled and (len(self.histories) == 1 or not observed.row.collectives_entered)


@dataclass(frozen=True, slots=True)
class Suspicion:
    """A `Suspected` event, with what is needed to tell when it should be replaced or withdrawn."""

    event: Suspected
    culprits: frozenset[int]
    """The suspects: the ranks that seem to cause the hang, and do not merely wait."""
    no_progress_s: Mapping[int, float]
    """Seconds without progress, when reported, of each rank whose progress withdraws the suspicion.

    These are the suspects or, after a collective timeout, the waiting ranks.
    """

    def replaces(self, earlier: "Suspicion") -> bool:
        """Return whether this suspicion says something new, and so should be reported in the place of `earlier`."""
        new = self.event
        old = earlier.event
        is_stronger = (new.timed_out and not old.timed_out) or (new.provable and not old.provable)
        has_fewer_suspects = self.culprits < earlier.culprits
        if is_stronger or has_fewer_suspects or (not old.provable and has_new_facts(old.stall, new.stall)):
            return True

        # For example, a rank that stalled in the script's own code now has a stalled GPU. A proof stands despite that.
        has_moved = (new.on_device, new.own_code) != (old.on_device, old.own_code)
        if has_moved and not old.provable:
            return True

        # For example, a suspect that was busy with a save is now idle, or one that was only slow has stalled.
        same_suspects = self.culprits == earlier.culprits and new.provable is old.provable
        activity_changed = (new.busy, new.on_purpose) != (old.busy, old.on_purpose)
        slowness_changed = (new.kind == "slow") is not (old.kind == "slow")
        return same_suspects and (activity_changed or slowness_changed or new.may_skip_save != old.may_skip_save)

    def has_progressed(self, live_ranks: Mapping[int, ObservedRank]) -> bool:
        """Return whether a suspect has progressed or been continued, or the wait after an early exit has ended."""
        if self.event.kind == "early-exit":
            return any(
                not observed.awaits_peers or observed.no_progress_s < EXIT_WINDOW_S for observed in live_ranks.values()
            )
        suspects = [live_ranks[rank] for rank in self.no_progress_s if rank in live_ranks]
        if self.event.kind in {"stopped", "node-frozen"}:
            return any(observed.row.state != "T" for observed in suspects)  # T means stopped by a signal
        if self.event.kind == "slow":
            # A slow rank has been making progress all along. What counts is that a waiting rank has moved.
            return any(
                observed.no_progress_s < SLOW_S for rank, observed in live_ranks.items() if rank not in self.culprits
            )
        if len(suspects) < len(self.no_progress_s):
            return True  # a suspect has finished its script
        # A time without progress that is now shorter than in the report has started over, so the rank has moved.
        return any(
            observed.no_progress_s < self.no_progress_s[observed.rank] and observed.row.state != "T"
            for observed in suspects
        )


def build_suspicion(
    context: CheckContext,
    diagnosis: Diagnosis,
    text: str,
    because: list[str],
    confidence: str = PROVED,
    *,
    stall: Stall | None = None,
    **fields: object,
) -> Suspicion:
    """Turn a diagnosis into a suspicion and its event.

    `text` is the summary for the user, and `because` has the reasons. `fields` replace those of the event.
    """
    first = diagnosis.culprits[0]
    ranks = [observed.rank for observed in diagnosis.culprits]
    # A rank that a signal has stopped (state T) is explained by that, whatever its GPU does.
    on_device = any(observed.device_stalled and observed.row.state != "T" for observed in diagnosis.culprits)

    # The event names the first culprit's batch, except in two cases. The host of a stalled GPU has run ahead to a later
    # batch. And if ranks disagree, as in a deadlock, and it is unclear which side is wrong, the first is arbitrary.
    batch_is_evidence = not on_device and not (diagnosis.one_rank_per_side and diagnosis.ambiguous)
    # Likewise, it names no node if the culprits are only candidates (`ambiguous`), and are on several nodes.
    several_nodes = diagnosis.ambiguous and any(observed.node != first.node for observed in diagnosis.culprits)

    # For a mismatch, leave out the reasons that the text already gives.
    if diagnosis.kind == "mismatched":
        because = [reason for reason in because if reason not in text]

    # A rank that waits for the culprits cannot finish a save that it has begun.
    running_others = [observed for observed in diagnosis.waiting_ranks if not observed.awaits_peers_or_device]
    may_be_saving = any(observed.may_be_saving for observed in [*diagnosis.culprits, *running_others])
    # Under a patience that the user has set, such a suspect counts as idle. But it may well go on to a save.
    waits_on_purpose = any(
        context.deliberate_waits.get(observed.rank) in DELIBERATE_WAITS for observed in diagnosis.unblocked_culprits
    )

    event = Suspected(
        attempt=context.attempt,
        ranks=ranks,
        kind=classify_hang(diagnosis),
        provable=confidence == PROVED,
        roll_call=text,
        because=because,
        step=first.row.step or None,
        batch=str(first.row.batch) if first.row.batch and batch_is_evidence else None,
        collective=collective_of(diagnosis),
        node=None if several_nodes else first.node or None,
        blind_s=min(observed.no_progress_s for observed in [*diagnosis.culprits, *diagnosis.waiting_ranks]),
        confidence=confidence,
        ambiguous=diagnosis.ambiguous,
        on_device=on_device,
        timeout_s=context.collective_wait_limit.seconds,
        own_code=_may_be_in_own_code(context, diagnosis, stall),
        stall=stall,
        sides=list(diagnosis.one_rank_per_side),
        waiters=list_waiters(diagnosis),
        stages=list(first.pipeline_stages),
        may_skip_save=not (may_be_saving or waits_on_purpose),
        gets_sigterm=any(RowFlag.STOPS_AT_STEP not in observed.row.flags for observed in diagnosis.culprits),
    )

    no_progress_s = {observed.rank: observed.no_progress_s for observed in diagnosis.culprits}
    return Suspicion(structs.replace(event, **fields), frozenset(ranks), no_progress_s)


def _may_be_in_own_code(context: CheckContext, diagnosis: Diagnosis, stall: Stall | None) -> bool:
    """Whether a culprit may be pausing in the script's own code, as for a server or a long evaluation."""
    # The kernels that a rank without peers has queued are its own code.
    if all(map(context.waits_for_own_kernels, diagnosis.culprits)):
        return True
    # A restart cures a deadlocked loader worker or a stuck link, and costs a Session little.
    if context.uses_session and stall is not None and stall.activity.is_stuck:
        return False
    # Even a culprit that seems unblocked may be in a meeting or in a blocking call.
    return any(not observed.is_certainly_blocked for observed in diagnosis.unblocked_culprits)
