"""Builds the `LaunchPlan` in a node's order, which tells its agent how to start the ranks or a spare's standbys."""

from zrun.decisions.job.membership.nodes import is_unacknowledged
from zrun.decisions.job.membership.placement import count_ranks
from zrun.decisions.job.recovery.fatal_risks import classify_start, list_fatal_risks
from zrun.decisions.job.recovery.outside_ranks import has_outside_ranks
from zrun.decisions.job.recovery.requests import asks_for_restarts, find_cause
from zrun.decisions.job.state import AttemptRecord, Job, Member, NodeAssignment
from zrun.spec.job import JobSpec
from zrun.wire.order import LaunchPlan, Lease


def build_launch_plan(job: Job, current: AttemptRecord, assignment: NodeAssignment) -> LaunchPlan:
    """Return the launch plan of one node.

    Only the store's port and the lease of a single node change during an attempt.
    """
    spec = job.spec
    if spec is None:
        raise AssertionError("cannot build a launch plan without a job spec")

    are_restarts_wanted = asks_for_restarts(job, find_cause(job, current))
    start = classify_start(
        is_automatic=0 < current.requested_attempt < current.number,
        asks_for_restarts=are_restarts_wanted,
        is_launch_unasked=current.is_launch_unasked,
    )
    next_start = classify_start(is_automatic=True, asks_for_restarts=are_restarts_wanted)

    first_node = current.assignments[0]
    return LaunchPlan(
        attempt=current.number,
        node_rank=assignment.node_rank,
        nnodes=len(current.assignments),
        nproc=assignment.nproc or _nproc(job),
        master_addr="127.0.0.1" if len(current.assignments) == 1 else first_node.address or first_node.node,
        # The first node gets 0 and chooses the store's port. The others get the port that it has reported.
        master_port=current.master_port if assignment.node_rank else 0,
        peers=current.assignment_index.peers,
        cause=current.cause,
        resume=current.resume,
        fresh=current.fresh,
        rollback_step=current.rollback_step,
        committed=current.committed,
        quarantined=[*current.quarantined, *job.skipped_batches],
        skip_setup=assignment.node in current.setup_done,
        devices=assignment.devices,
        lease=_choose_lease(job, spec, current, assignment),
        warm=current.warm,
        sync_steps=job.spent.sync_steps,
        after_oom=job.spent.host_oom,
        save_at=job.spent.save_at,
        has_outside_ranks=has_outside_ranks(job.attempts[:-1]),
        requested_attempt=current.requested_attempt,
        late_error=None if current.late_error is None else (current.late_error.attempt, current.late_error.step),
        fatal_risks=list_fatal_risks(start),
        fatal_at_restart=list_fatal_risks(next_start),
    )


def _choose_lease(job: Job, spec: JobSpec, current: AttemptRecord, assignment: NodeAssignment) -> Lease:
    """Decide whether a node that is cut off from the coordinator stops its ranks."""
    # A job's only node may be STRICT until it acknowledges the attempt, so that it can be replaced if it never does.
    if spec.restart.fence == "lease" or is_unacknowledged(job, job.nodes[assignment.node]):
        return Lease.STRICT  # it always stops them
    if len(current.assignments) > 1:
        return Lease.SHARED  # it stops them unless it finds that all its peers are cut off too
    return Lease.NONE  # it never stops them


def _nproc(job: Job) -> int:
    """Return the job's number of ranks per node, or 0 if each agent decides."""
    nproc = job.spec.nproc_per_node if job.spec is not None else 0
    return nproc if isinstance(nproc, int) else 0


def build_spare_plan(job: Job, node: Member) -> LaunchPlan:
    """Return a provisional launch plan for a spare, whose node rank is not known yet."""
    return LaunchPlan(
        attempt=job.attempt,
        node_rank=0,
        nnodes=1,
        nproc=count_ranks(node, job.spec) if job.spec is not None else 0,
        master_addr="",
        master_port=0,
        peers=[],
        devices=node.devices,
    )
