"""Knows what the user has requested: an attempt, or restarts in general.

An attempt is requested by a launch, a requeue, a resume or `zrun restart`. Any other is an *automatic restart*. Only
that is ended because it would repeat a training, or because the user has edited the script for another one.

A job *asks for restarts* after a fault with `max_restarts`, an explicit `on-failure`, or a budget or a restarting rule
that applies to this fault. zrun then makes the restarts that it would otherwise withhold as harmful or futile.
"""

from zrun.core.states import FaultClass
from zrun.decisions.job.recovery.restart_rules import first_match, first_match_of_class
from zrun.decisions.job.state import AttemptRecord, Job
from zrun.decisions.root_cause.verdict import Verdict

Cause = Verdict | FaultClass | None
"""What a restart follows: a failure, a class alone, as for a node's notice, or no fault, as when the job grows."""


def note_request(job: Job, *, is_unasked: bool) -> None:
    """`is_unasked` says that a launch continues the job by itself, without `--resume`."""
    job.is_launch_unasked = is_unasked
    if job.latest_attempt is not None:
        job.latest_attempt.is_next_requested = True


def find_requested_attempt(job: Job, number: int) -> int:
    """Return the latest requested attempt, given that attempt `number` begins now."""
    previous = job.latest_attempt
    return number if previous is None or previous.is_next_requested else previous.requested_attempt


def asks_for_restarts(job: Job, cause: Cause) -> bool:
    """Return whether the job asks for a restart after `cause`."""
    if job.spec is None:
        return False
    restart = job.spec.restart
    if cause is None:
        return restart.is_requested_for(None)

    if isinstance(cause, Verdict):
        rule = first_match(restart.rules, cause)
        return restart.is_requested_for(cause.fault) or (rule is not None and rule.do == "restart")
    class_rule = first_match_of_class(restart.rules, cause)
    return restart.is_requested_for(cause) or (class_rule is not None and class_rule.do == "restart")


def find_cause(job: Job, attempt: AttemptRecord) -> Cause:
    """Return the fault that has led to this attempt. zrun's own refusals in between do not count."""
    for earlier in reversed(job.attempts):
        if earlier.number >= attempt.number:
            continue
        if earlier.incident is None:
            return None
        incident = job.incidents[earlier.incident - 1]
        if incident.fault is not FaultClass.REFUSAL:
            return incident.verdict or incident.fault
    return None
