"""The node's side of choosing a step at which all ranks stop or save.

A job's only node chooses by itself, in `drive_single_node`. With several nodes, each reports its earliest feasible
step, the coordinator picks one (decisions/job/common_step.py), and the node writes it to its ranks' control blocks.

A control block is the part of a rank's heartbeat block that carries the agent's requests. For example:

    the coordinator's proposal   this node
    no step yet                  answers "103 at the earliest"
    step 105                     writes 105, and agrees once all ranks have acknowledged it in time;
                                 if a rank is already past it, answers with a later step instead
    step 105, confirmed          writes the confirmation, on which the ranks act
"""

import signal
from dataclasses import replace
from typing import Final

from zrun.agent.decisions.actions import WriteControlBlocks
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.decisions.state import NodeState
from zrun.core.ipc.heartbeat import Flag, StopKind
from zrun.decisions.stop_step import MAX_MARGIN, RankPosition, StopProposal, advance_proposal, propose
from zrun.wire.order import CommonStep
from zrun.wire.report import CommonAnswer

TRIP_S: Final = 0.3
"""Estimated round trip from a rank's heartbeat through the coordinator to all control blocks."""


def write_request(state: NodeState, ask: StopProposal, within_s: float, why: str) -> None:
    """Write `ask` to the control blocks, with the signal that the stop stands for."""
    if (ending := state.record.ending) is not None and ending.signalled:
        ask = replace(ask, signal=getattr(signal, f"SIG{ending.signal}", 0))
    state.pending_actions.append(WriteControlBlocks(ask, within_s, why))


def drive_single_node(state: NodeState, kind: StopKind, within_s: float, why: str) -> None:
    """Negotiate the common step on a single node.

    `record.stop_proposal` holds the current proposal. With ranks in steps 41 and 42, successive calls do this:

    1. `propose` picks step 43, one after the furthest rank, and `write_request` puts it in the control blocks.
    2. Each rank that sees it in time acknowledges its sequence number, and waits at step 43.
    3. Once all have acknowledged it, `advance_proposal` confirms it, and the ranks act on it. If a rank has instead
       passed step 43 unawares, a later step is proposed under the next number, and the waiting ranks go on.
    """
    record = state.record
    positions = [
        RankPosition(worker.heartbeat.step, worker.heartbeat.acknowledged_request_number)
        for worker in record.workers.values()
        if worker.alive and worker.heartbeat is not None and Flag.STOPPED_SAFE not in worker.flags
    ]
    if not positions:
        return

    previous = record.stop_proposal
    if previous is None or previous.kind != kind:  # a new request, such as a stop after a save
        record.stop_proposal = propose(positions, kind, record.next_sequence())
    else:
        record.stop_proposal = advance_proposal(previous, positions)
    if record.stop_proposal != previous:
        record.sequence = record.stop_proposal.sequence
        write_request(state, record.stop_proposal, within_s, why)


def drive_common(state: NodeState, kind: StopKind, within_s: float, why: str) -> None:
    """With several nodes, pass the coordinator's proposal to the ranks, and answer it.

    The ranks that have exited or have already stopped take no part.
    """
    record = state.record
    proposal = state.order.common if state.order is not None else None
    workers = [
        worker
        for worker in record.workers.values()
        if worker.alive and worker.heartbeat and Flag.STOPPED_SAFE not in worker.flags
    ]
    if proposal is None or not workers:
        return

    # The node answers each proposal once. Its latest answer goes out with every report.
    answered = record.common_step_answer is not None and record.common_step_answer.sequence >= proposal.sequence
    # The coordinator opens without a step, to learn the earliest one of each node.
    if not proposal.step:
        if not answered:
            record.common_step_answer = CommonAnswer(
                proposal.sequence, _earliest_step(workers, proposal.raised), agreed=False
            )
        return

    _pass_to_ranks(state, proposal, kind, within_s, why)
    if not answered and record.stop_proposal is not None:
        _answer(state, record.stop_proposal, workers, proposal.sequence, proposal.raised)


def _pass_to_ranks(state: NodeState, proposal: CommonStep, kind: StopKind, within_s: float, why: str) -> None:
    """Write the proposal to the control blocks when it is new, and again when the coordinator confirms it.

    `record.stop_proposal` is what the blocks hold. The node numbers its requests to the ranks itself, so it keeps the
    coordinator's number apart, in `record.applied_proposal_sequence`.
    """
    record = state.record
    written = record.stop_proposal
    if record.applied_proposal_sequence != proposal.sequence or written is None or written.kind != kind:
        record.applied_proposal_sequence = proposal.sequence
        record.stop_proposal = StopProposal(kind, record.next_sequence(), proposal.step)
    elif proposal.confirmed and not written.confirmed:
        record.stop_proposal = replace(written, confirmed=True)

    if record.stop_proposal is not None and record.stop_proposal != written:
        write_request(state, record.stop_proposal, within_s, why)


def _answer(
    state: NodeState, ask: StopProposal, workers: list[WorkerRecord], sequence: int, late_proposals: int
) -> None:
    """Accept once every rank has acknowledged the step, or propose a later one if a rank has passed it."""
    heartbeats = [worker.heartbeat for worker in workers if worker.heartbeat is not None]
    # This returns `ask` confirmed, or moved to a later step, or unchanged while acknowledgements are outstanding.
    advanced = advance_proposal(
        ask, [RankPosition(heartbeat.step, heartbeat.acknowledged_request_number) for heartbeat in heartbeats]
    )
    if advanced.confirmed:
        state.record.common_step_answer = CommonAnswer(sequence, ask.step, agreed=True)
    elif advanced != ask:
        state.record.common_step_answer = CommonAnswer(
            sequence, _earliest_step(workers, late_proposals + 1), agreed=False
        )


def _earliest_step(workers: list[WorkerRecord], late_proposals: int) -> int:
    """Return the earliest step that no rank will reach before the request does.

    Each proposal that came too late doubles the margin. With steps of 0.125 s, two steps fit into TRIP_S. If the
    foremost rank is in step 100, the result is then 103, and 105 after one late proposal.
    """
    heartbeats = [worker.heartbeat for worker in workers if worker.heartbeat is not None]
    step_s = max(min((heartbeat.step_s for heartbeat in heartbeats if heartbeat.step_s > 0), default=TRIP_S), 1e-4)
    margin_steps = min(int(TRIP_S * 2 ** min(late_proposals, 10) / step_s), MAX_MARGIN)
    return max(heartbeat.step for heartbeat in heartbeats) + 1 + margin_steps
