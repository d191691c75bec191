"""Handles a new launch that takes over an unfinished job, after its coordinator and supervisor were lost.

The launch asks for training, so nothing that the previous one left half done may end the job:

- A stop or preemption becomes a restart. Ranks that have survived still save and stop first.
- A fault is still diagnosed, but the job restarts at once, whatever the diagnosis.
- The wait for the last snapshot to reach the disk ends. If it has survived in memory, the next attempt uses it.
- A backoff ends, and the wait for nodes begins again.

An attempt that was training may have survived. If its agents report it, it continues as if nothing had happened.
A coordinator that restarts within a launch sends no such notice, and completes whatever it had begun.

`handle_relaunch` takes the notice, and records in two ways that the attempt belongs to the previous launch. Its nodes
stay in `missing_since_launch` until their agents report again, and it is `superseded` if it was no longer training.
end.py later passes each restart decision through `restart_for_launch`, which reads both.

Jobs under a policy before V5 follow none of the four rules, so that their journals replay as they were written.
"""

from dataclasses import replace
from typing import Final

from zrun.decisions.job import persist
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership.node_faults import NODE_CHECK
from zrun.decisions.job.recovery.decision import Decision
from zrun.decisions.job.start import BACKOFF, SHORTAGE
from zrun.decisions.job.state import AttemptRecord, BudgetUsage, Job
from zrun.decisions.policy import Policy
from zrun.decisions.transitions import TRAINING, Stage

_RESTARTING: Final = "restarting now, because the job has been launched again"


def handle_relaunch(context: EventContext) -> None:
    job = context.job
    attempt = job.latest_attempt
    if attempt is None or job.has_ended:
        return

    attempt.missing_since_launch = attempt.nodes
    if job.policy < Policy.V5:
        return

    # Forget the deadlines of the previous launch's preemption, and any write of a snapshot that it had ordered.
    for node in job.nodes.values():
        node.leaving_in_s = None  # a node that is still leaving says so in its next report
    job.gone_by = None
    job.snapshot_write = None
    if job.stage in TRAINING:
        return  # the attempt may have survived

    attempt.superseded = True
    context.cancel_timers(BACKOFF, NODE_CHECK, SHORTAGE)
    if job.stage is Stage.STOPPING and job.pending_stop is not None:
        # RENEWING lets the ranks save and stop as requested, but then begins another attempt.
        attempt.fatal_risk = None  # a resume risk that would end the job; if it still holds, it is reported again
        job.spent = BudgetUsage()  # fresh restart budgets, as if the job had stopped and been resumed
        why = f"a new launch during a stop ({job.pending_stop.why})"
        job.pending_stop = replace(job.pending_stop, why=why)
        context.transition(Stage.RENEWING, why)
    elif job.stage is Stage.PERSISTING and job.persisting is not None:
        # The job was only waiting for its snapshot to be written before it ended in `persisting.stage`. Cancel that
        # end, and reset what a resume of the ended job would reset.
        if job.persisting.stage is Stage.FAILED:
            job.attempt_after_fix = job.attempt + 1  # the user may have fixed the failure before this launch
        attempt.fatal_risk = None
        job.spent = BudgetUsage()
        job.persisting = None
        job.timed_out = False
        context.cancel_timers(persist.DEADLINE, persist.WRITER_ABSENT)
        context.transition(Stage.RETRYING, _RESTARTING)


def restart_for_launch(job: Job, attempt: AttemptRecord, decision: Decision) -> Decision:
    """Return `decision`, or an immediate restart if the fault is from before the latest launch.

    A job that would have failed gets fresh budgets, as at a resume.
    """
    before_launch = attempt.superseded or bool(attempt.missing_since_launch)
    if not before_launch or job.policy < Policy.V5:
        return decision
    if decision.restart:
        return replace(decision, reason=_RESTARTING, backoff_s=0.0) if decision.backoff_s else decision

    job.spent = BudgetUsage()
    return Decision(
        restart=True, reason=_RESTARTING, data_to_unquarantine=decision.data_to_unquarantine, is_exempt_from_limits=True
    )
