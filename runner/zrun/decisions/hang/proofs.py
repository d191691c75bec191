"""The hang detector's checks that prove a hang at once: a stopped rank, an early exit, and a failed communicator.

`live_ranks` are the ranks that have not finished. Each has its latest heartbeat as `row`. A rank `awaits_peers` if it
is in a collective, or in one of zrun's own exchanges among the ranks.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.strings.formatting import format_ranks, format_ranks_with
from zrun.decisions.hang.diagnosis import Diagnosis, ObservedRank
from zrun.decisions.hang.roll_call import collective_of, format_details
from zrun.decisions.hang.suspicion import EXIT_WINDOW_S, MEETING, CheckContext, Suspicion, build_suspicion
from zrun.decisions.hang.timeouts import Limit

STOPPED_S: Final = 0.5
"""A rank stopped for this long on the agent's clock, while others run, is not a scheduling artifact."""
NODE_STOPPED_S: Final = 2.5
"""The threshold when all ranks of a node are stopped. It is longer because schedulers suspend nodes in turn."""
STALE_S: Final = 2.5
"""Older heartbeats are not evaluated: their node may be unreachable, which is not a hang."""
_ERROR_SETTLE_S: Final = STALE_S + 0.5
"""A communicator error is often secondary to a lost node, which shows within this time."""


def check_stopped(context: CheckContext, live_ranks: Sequence[ObservedRank]) -> Suspicion | None:
    """Detect ranks that a signal has stopped (state T in `ps`) while another rank runs."""
    running_nodes = {observed.node for observed in live_ranks if observed.row.state != "T"}
    stopped = [observed for observed in live_ranks if _is_stopped_while_others_run(observed, running_nodes)]
    if not stopped:
        return None

    rest = [observed for observed in live_ranks if observed not in stopped]
    stopped_by_node = Counter(observed.node for observed in stopped)
    # A node is frozen if it has several ranks, and all are stopped. If its only rank is stopped, the rank is blamed.
    frozen = {node for node, count in stopped_by_node.items() if count > 1} - running_nodes
    # The message blames nodes only if every stopped rank is on a frozen one, and the job has several.
    are_whole_nodes = frozen == set(stopped_by_node) and len({observed.node for observed in live_ranks}) > 1
    diagnosis = Diagnosis("node-frozen" if are_whole_nodes else "stopped", stopped, rest)

    waiting = [observed for observed in rest if observed.is_in_collective]
    place = collective_of(diagnosis) if waiting else None
    arrived = waiting + _in_same_collective(stopped, waiting)
    others = f"; {len(arrived)} of {len(live_ranks)} ranks in {place}" if place else ""
    who = format_ranks(observed.rank for observed in stopped)
    if are_whole_nodes:
        who = f"node {', '.join(sorted(frozen))} is frozen: all its ranks ({who})"
    text = f"{who} stopped by a signal{format_details(stopped)}{others}"
    longest = max(observed.row.stopped_s for observed in stopped)
    because = [
        f"in state T for {longest:.1f} s while other ranks run",
        "a stopped process cannot make progress until it receives SIGCONT",
    ]
    return build_suspicion(context, diagnosis, text, because, collective=place)


def _is_stopped_while_others_run(observed: ObservedRank, running_nodes: set[str]) -> bool:
    row = observed.row
    if row.state != "T" or observed.tracer:
        return False
    # Another rank of the same node runs, or has run since this one was stopped.
    if RowFlag.NODE_OTHERS_RUN in row.flags or observed.node in running_nodes:
        return row.stopped_s >= STOPPED_S
    # The whole node is stopped. If all others are too, the job was suspended, as by Slurm, which is no hang.
    return bool(running_nodes) and row.stopped_s >= NODE_STOPPED_S


def _in_same_collective(ranks: Sequence[ObservedRank], waiting: Sequence[ObservedRank]) -> list[ObservedRank]:
    """Return those of `ranks` that are inside a collective in which one of `waiting` is.

    The heartbeats are compared too, because a stop is reported before all ranks' positions in their groups are.
    """
    labels = {observed.collective_label for observed in waiting}
    entered_collectives = {(observed.row.coll_op, observed.row.collectives_entered) for observed in waiting}
    return [
        observed
        for observed in ranks
        if observed.is_in_collective
        and (
            observed.collective_label in labels
            or (observed.row.coll_op, observed.row.collectives_entered) in entered_collectives
        )
    ]


def check_early_exit(
    context: CheckContext,
    rows: Mapping[int, RankRow],
    live_ranks: Sequence[ObservedRank],
    nodes: Mapping[int, str],
    *,
    now: float,
) -> Suspicion | None:
    """Detect a rank that exited with code 0 while all others remain in a collective, which proves a hang."""
    finished_rows = [row for row in rows.values() if row.has_finished]
    if not finished_rows or not live_ranks:
        return None
    if not all(observed.awaits_peers for observed in live_ranks):
        return None  # for example, rank 0 is still writing the final model

    # Ranks that are shutting down themselves may take as long as the limit of the exit phase allows.
    are_others_exiting = all(observed.row.phase in {Phase.EXIT, Phase.DONE} for observed in live_ranks)
    window = max(EXIT_WINDOW_S, context.limits.of(Phase.EXIT).seconds) if are_others_exiting else EXIT_WINDOW_S
    since_exit_s = now - max(context.histories[row.rank].finished_at for row in finished_rows)
    if since_exit_s < window:
        return None
    # Every other rank must have spent the whole window in one wait. Otherwise it may still be finishing its work.
    shortest_wait_s = min(min(observed.no_progress_s, observed.row.coll_age_s) for observed in live_ranks)
    if shortest_wait_s < window:
        return None

    exited_ranks = [
        ObservedRank(row, nodes.get(row.rank, ""), since_exit_s, Limit("exit", window, "exit window"))
        for row in finished_rows
    ]
    diagnosis = Diagnosis("early-exit", exited_ranks, live_ranks)
    place = collective_of(diagnosis) or MEETING
    who = format_ranks(observed.rank for observed in exited_ranks)
    waiting = f"{len(live_ranks)} of {len(rows)} ranks in {place}"
    text = f"{who} ended with code 0 before the others{format_details(exited_ranks)}; {waiting}"
    waiters = format_ranks_with((observed.rank for observed in live_ranks), "has", "have")
    waits = f"{waiters} been in {place} for more than {window:.0f} s"
    because = [f"{who} exited {since_exit_s:.1f} s ago", f"{waits} and cannot complete it"]
    return build_suspicion(context, diagnosis, text, because)


def check_communicator(
    context: CheckContext, live_ranks: Sequence[ObservedRank], errors: Mapping[int, str]
) -> Suspicion | None:
    """Detect a failed communicator, which never recovers. The rank that logs the error need not be its cause."""
    failed = [
        observed.rank
        for observed in live_ranks
        if observed.rank in errors and observed.no_progress_s >= _ERROR_SETTLE_S
    ]
    if not failed:
        return None
    diagnosis = Diagnosis("communicator-error", live_ranks, [])
    text = f"communication failed, reported by {format_ranks(failed)}: {errors[failed[0]]}"
    because = ["NCCL logged an asynchronous error, and there has been no progress since"]
    return build_suspicion(context, diagnosis, text, because)
