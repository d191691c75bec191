"""Decides whether the agent may look at a job less often, because its ranks train and nothing is asked of them.

A rank's events and its exit wake the agent at once in any case. Only what it learns from heartbeats can come later.
"""

import math
from typing import Final

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.decisions.state import KILLED_SETTLE_S, MIN_SETTLE_S, SETTLE_S, NodeState
from zrun.agent.decisions.stop import wanted_ending
from zrun.core.ipc.heartbeat import Flag
from zrun.wire.report import Doing

POLL_S: Final = 0.05
STEADY_POLL_S: Final = 0.25
"""It must stay short, because the agent takes a long gap between two polls to mean that it was stalled itself."""
_ENDING: Final = Flag.FINISHED | Flag.ERROR_REPORT | Flag.TERM_SEEN
_LEASE_SHARE: Final = 0.25
"""A lease is ample while less than this share of it has passed."""


def is_steady(state: NodeState) -> bool:
    """Return whether every rank makes its usual progress, with no fault, stop or save under way."""
    record = state.record
    if state.doing is not Doing.RUNNING:
        return False
    has_fault = record.failed_at is not None or state.collecting_incident
    if has_fault or record.saving:
        return False
    # `order.common` is set while the nodes negotiate a step at which to stop or save.
    if wanted_ending(state) is not None or (state.order is not None and state.order.common is not None):
        return False
    return bool(record.workers) and all(_is_training(worker, state.now) for worker in record.ranks.values())


def _is_training(worker: WorkerRecord, now: float) -> bool:
    """Whether the rank is alive, is neither raising nor ending, and is not late with its next step."""
    heartbeat = worker.heartbeat
    if heartbeat is None or not worker.alive or worker.in_flight_error is not None or heartbeat.flags & _ENDING:
        return False
    return heartbeat.completed_step > 0 and now - heartbeat.progress_at <= heartbeat.step_s + STEADY_POLL_S


def next_poll_at(state: NodeState, deadline: float | None, polled_at: float) -> float:
    """Return when a job that is not steady needs its next poll at the latest, or infinity if nothing falls due.

    `deadline` is the machine's. A time that the poll at `polled_at` has already seen pass does not count.
    """
    times = [] if deadline is None else [deadline]
    failed_at = state.record.failed_at
    if failed_at is not None and not state.are_failures_settled:
        times += [failed_at + wait_s for wait_s in (KILLED_SETTLE_S, MIN_SETTLE_S, SETTLE_S)]
    return min((at for at in times if at > polled_at), default=math.inf)


def has_ample_lease(quiet_s: float, lease_s: float) -> bool:
    """Return whether so much of the lease is left that the node need not watch for collectives, which also renew it.

    `quiet_s` is the time since its last contact with the coordinator.
    """
    return quiet_s + STEADY_POLL_S < _LEASE_SHARE * lease_s
