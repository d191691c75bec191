"""Gets a job's snapshot written to disk before the node loses its allocation.

A requeue by Slurm loses all nodes' memory. Normally, the coordinator orders the write. But it runs on the job's first
node, and if that node is lost, this happens:

1. While its snapshot is not on disk, this node keeps renewing a file in the run directory, the *hold*.
2. Whoever wants to requeue the job marks that file and waits. The next renewal sets `is_requeue_announced`.
3. Since the coordinator is silent too, the agent stops the ranks. It also tells the job's state machine the
   new *outlook*: the signs that this node may soon lose its allocation. That starts the write without an order.
4. After the write, `should_delay_requeue` is false, and `allow_requeue` removes the hold.
"""

import time
from typing import Final

from zrun.agent.decisions import events as e
from zrun.agent.decisions.snapshots import should_delay_requeue
from zrun.agent.job.runner import JobRunner
from zrun.formats import requeue_hold

_SILENT_AFTER_S: Final = 3.0
"""The time without contact after which the coordinator counts as silent."""
_FAST_RENEW_S: Final = 3.0
"""How often the hold is renewed while the coordinator is silent, to notice a waiting requeue soon."""


def protect_snapshot(
    job: JobRunner,
    now: float,
    *,
    quiet_s: float,
    is_leaving: bool,
    is_first_node_gone: bool,
    has_other_slurm_nodes: bool,
) -> None:
    """Tell the job whether the node may lose its allocation, and have a requeue wait for its snapshot.

    `quiet_s` is the time since the last contact with the coordinator. `is_leaving` says that the node is shutting down.
    """
    is_coordinator_silent = quiet_s >= _SILENT_AFTER_S
    state = job.machine.state
    is_requeue_due = is_coordinator_silent and job.storage.is_requeue_announced
    outlook = e.OutlookChanged(is_leaving=is_leaving, is_out_of_touch=is_first_node_gone or is_requeue_due)
    if outlook != state.allocation_outlook:
        job.feed(outlook)
    if is_requeue_due and not job.idle:
        _stop_for_requeue(job)

    # A hold matters when the first node is lost while this one survives, which takes several nodes.
    if has_other_slurm_nodes and should_delay_requeue(state):
        job.storage.hold_requeue(now, _FAST_RENEW_S if is_coordinator_silent else requeue_hold.RENEW_S)
    else:
        job.storage.allow_requeue()


def _stop_for_requeue(job: JobRunner) -> None:
    """Stop a job before its requeue."""
    why = "Slurm has removed the first node from the job"
    if job.machine.state.has_peers:
        # Several nodes need the coordinator to agree on a step, so they take no new save. Partitioned just stops the
        # ranks. The snapshot that the node already has is still written.
        job.feed(e.Partitioned(why, time.time()))
    else:
        job.feed(e.GracefulShutdown(job.spec.preempt.grace_s, why))
