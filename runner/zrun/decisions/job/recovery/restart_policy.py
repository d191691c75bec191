"""Decides whether to restart after a fault, and explains the decision.

job/end.py calls `decide`, which does not modify the job. The rules are tried in order, and the first that fits decides.
An ordinary crash fits none of the special ones, and is restarted if its budget allows that (budgets.py).
"""

from dataclasses import replace
from typing import Final

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.states import FaultClass
from zrun.decisions.job.membership.crash_loop import consecutive_crashes, crash_backoff_s
from zrun.decisions.job.membership.node_faults import find_broken_nodes
from zrun.decisions.job.recovery import outside_ranks
from zrun.decisions.job.recovery.appends import reason_not_to_repeat
from zrun.decisions.job.recovery.batch_strikes import steps_to_synchronize
from zrun.decisions.job.recovery.budgets import decide_by_budget
from zrun.decisions.job.recovery.decision import Decision
from zrun.decisions.job.recovery.lasting_failures import decide_by_blame
from zrun.decisions.job.recovery.option_tries import advise_on_conflict, describe_tries, find_failure
from zrun.decisions.job.recovery.outages import advise_on_outage, decide_wait, describe_end_of_wait
from zrun.decisions.job.recovery.requests import Cause, asks_for_restarts
from zrun.decisions.job.recovery.restart_rules import Match, first_match
from zrun.decisions.job.recovery.retry_save import ended_in_retry_save
from zrun.decisions.job.recovery.spoiled_training import find_stop_reason
from zrun.decisions.job.recovery.suspect_nodes import (
    decide_for_hardware,
    decide_for_new_nodes,
    decide_to_move,
    find_faulty_new_nodes,
)
from zrun.decisions.job.state import AttemptRecord, Incident, Job
from zrun.decisions.root_cause.classify import short_type
from zrun.decisions.root_cause.verdict import Verdict
from zrun.spec.job import JobSpec

# A restart uses no budget if zrun itself has refused to resume, or tries another value for the script's `--resume`.
# The ranks note each such try in the run directory. If they cannot write there, only these limits end the repetition.
_MAX_LOOP_REFUSALS: Final = 3
"""How many attempts in a row may refuse to resume a loop that `--capture-loop` has saved."""
_MAX_REFUSALS: Final = 8
"""The same for refusals of any kind. A healthy job can need several, such as one for each refused output folder."""
_MAX_OPTION_TRIES: Final = 8
"""How many values of a resume option may fail in a row. zrun has fewer candidates than this."""

_OPTION_HINT: Final = (
    "fix the error if it is the script's own; otherwise tell zrun how the script resumes, with --restart-args or "
    "restart.args, or set checkpoint.resume=never to start over"
)
_CLASS_HINT: Final = (
    "allow it with torch.serialization.add_safe_globals before the load{at}, or pass weights_only=False there if you "
    "trust the file"
)
_OBSERVE_HINT: Final = "launch it without --observe to have faults restarted"
_APPEND_HINT: Final = "if the script skips finished work, allow restarts with --max-restarts or restart.max_restarts"


def forbids_restarts(job: Job, cause: Cause = None) -> bool:
    """Return whether only a user's command may start another attempt, even where a restart would cost no budget."""
    if job.spec is None:
        return False
    if find_stop_reason(job):  # the ranks would end that attempt, so a healthy one must not make way for it
        return True
    # A script that takes no steps and appends to data files would append the same data again.
    would_repeat = bool(reason_not_to_repeat(job, cause))
    return job.spec.observe or would_repeat or _is_max_restarts_zero(job) or _would_restart_alone(job, cause)


def _would_restart_alone(job: Job, cause: Cause) -> bool:
    """Return whether a restart would leave out some ranks of the process group, and the user has asked for none."""
    return outside_ranks.has_outside_ranks(job.attempts) and not asks_for_restarts(job, cause)


def _is_max_restarts_zero(job: Job) -> bool:
    return job.spec is not None and job.spec.restart.max_restarts == 0


def decide(job: Job, attempt: AttemptRecord, incident: Incident) -> Decision:
    """Decide whether to restart. The incident must have a verdict, and the attempt must have ended on every node."""
    decision = _decide(job, attempt, incident)
    # Whichever rule has given up during an outage, tell the user which server or storage to check.
    if incident.fault is FaultClass.OUTAGE and not (decision.restart or decision.hint):
        return replace(decision, hint=advise_on_outage(job, incident))
    return decision


def _decide(job: Job, attempt: AttemptRecord, incident: Incident) -> Decision:
    """Handle the cases in which `restart.rules` and the budgets have no say, and pass on all others."""
    verdict = incident.verdict
    spec = job.spec
    if verdict is None or spec is None:
        raise AssertionError("no decision without a verdict")

    # The user has launched an unfinished job again, whose agents are gone. No setting forbids that new attempt.
    if attempt.missing_since_launch and (forbids_restarts(job, verdict) or spec.restart.policy == "never"):
        return Decision(restart=True, reason="the attempt was interrupted, and the job has been launched again")
    # The script has chosen its exit status on purpose.
    if incident.fault is FaultClass.EXIT:
        return Decision(restart=False, reason="zrun passes that status on")
    if spec.observe:
        return Decision(restart=False, reason="not retried: zrun only observes this job", hint=_OBSERVE_HINT)

    if incident.fault is FaultClass.REFUSAL:
        return _decide_for_refusal(job, attempt, incident)
    # After an exception, the retry saves just before the failed step. This attempt has failed in that very save.
    if ended_in_retry_save(job, incident):
        reason = f"zrun's own save of step {job.spent.save_at} was under way; trying without it, which uses no restart"
        return Decision(restart=True, reason=reason, is_exempt_from_limits=True)

    if spec.restart.policy == "never":
        return Decision(restart=False, reason="restart.policy is never")
    if incident.suspected is not None and verdict.fault is FaultClass.HANG and spec.watchdog.on_hang == "stop":
        return Decision(restart=False, reason="watchdog.on_hang is stop")

    if final_decision := _decide_for_final_error(spec, incident, verdict):
        return final_decision
    return _decide_by_settings(job, spec, attempt, incident, verdict)


def _decide_by_settings(
    job: Job, spec: JobSpec, attempt: AttemptRecord, incident: Incident, verdict: Verdict
) -> Decision:
    """Fail the job if its `restart` settings rule out another attempt. Otherwise decide by the fault."""
    rule = first_match(spec.restart.rules, verdict)
    if rule is not None and rule.do == "fail":
        return Decision(restart=False, reason=f"restart.rules say fail for {rule.what}")

    # If all nodes are shutting down, the next three rules must not fail the job. A restart that finds no node ends it
    # as PREEMPTED instead (job/start.py).
    all_nodes_leave = all(job.nodes[node].leaving_in_s is not None for node in attempt.nodes)
    if _is_max_restarts_zero(job) and not all_nodes_leave:
        return Decision(restart=False, reason="not retried: max_restarts is 0")
    if rule is None and not all_nodes_leave and _would_restart_alone(job, verdict):
        return Decision(restart=False, reason=outside_ranks.REASON, hint=outside_ranks.HINT)
    # A script that takes no steps and appends to data files would append the same data again.
    if rule is None and not all_nodes_leave and (reason := reason_not_to_repeat(job, verdict)):
        return Decision(restart=False, reason=reason, hint=_APPEND_HINT)

    if incident.fault is FaultClass.OUTAGE:
        return _decide_for_outage(job, attempt, incident, verdict, rule, all_nodes_leave=all_nodes_leave)
    return _decide_by_cause(job, attempt, incident, verdict, rule)


def _decide_for_outage(
    job: Job, attempt: AttemptRecord, incident: Incident, verdict: Verdict, rule: Match | None, *, all_nodes_leave: bool
) -> Decision:
    """Retry for free while a server or the storage is unavailable, until `restart.outage_wait` is over."""
    if (outage_wait := decide_wait(job, attempt, incident)) is not None:
        if outage_wait.delay_s is None:  # there is to be no further try
            return Decision(restart=False, reason=outage_wait.reason)
        # If all nodes are shutting down, there is no time to wait for the outage's end.
        delay_s = 0.0 if all_nodes_leave else outage_wait.delay_s
        return Decision(
            restart=True, reason=outage_wait.reason, backoff_s=delay_s, is_exempt_from_limits=True, is_outage_retry=True
        )

    # The wait is over, so the outage counts like any other fault.
    decision = _decide_by_cause(job, attempt, incident, verdict, rule)
    if decision.restart or decision.hint:
        return decision
    # The job fails without more specific advice. Name the outage as the reason, and not a bug or a budget.
    return replace(decision, reason=describe_end_of_wait(job, incident), is_expected_to_recur=False)


def _decide_by_cause(
    job: Job, attempt: AttemptRecord, incident: Incident, verdict: Verdict, rule: Match | None
) -> Decision:
    """Decide for a job that may restart.

    `rule` is the user's rule that asks for a restart, if one matches. It overrides the conclusions that zrun draws from
    a repeated failure: to move the ranks, or to blame a bug or the data.
    """
    if option_decision := _decide_for_resume_option(job, incident):
        return option_decision

    # A node may be the cause, so that other nodes would succeed.
    if newcomers := find_faulty_new_nodes(job, attempt, incident):
        return decide_for_new_nodes(newcomers)
    if broken := find_broken_nodes(incident):
        return decide_for_hardware(job, attempt, broken)
    if rule is None and (move_decision := decide_to_move(job, attempt, incident, verdict)):
        return move_decision

    agent_or_shim_crashes = consecutive_crashes(job, incident)
    # A failure that keeps coming back may be due to a bug or to bad data.
    # The jobs of the other ranks see other errors, and must not restart without this one.
    may_blame = rule is None and not outside_ranks.has_outside_ranks(job.attempts)
    if may_blame and (blame_decision := decide_by_blame(job, attempt, incident, verdict, agent_or_shim_crashes)):
        return blame_decision

    # The ordinary restart.
    decision = decide_by_budget(
        job, attempt, verdict.fault, f"restart.rules say restart for {rule.what}; " if rule else ""
    )
    if decision.restart and (backoff_s := crash_backoff_s(agent_or_shim_crashes)) > decision.backoff_s:
        reason = f"{agent_or_shim_crashes} attempts in a row failed on {verdict.node}; retrying in {backoff_s:g} s"
        return replace(decision, reason=reason, backoff_s=backoff_s)
    # After a device error, the retry waits for the GPU in the suspect steps, to find the step that causes it.
    if decision.restart and (steps := steps_to_synchronize(job, verdict.failure)):
        return replace(decision, sync_steps=steps)
    return decision


def _decide_for_refusal(job: Job, attempt: AttemptRecord, incident: Incident) -> Decision:
    """Restart for free after zrun has refused a resume or a set-up, unless that keeps happening.

    In a *refusal*, zrun's code in the ranks ends an attempt on purpose, so that the next one resumes in another way.
    """
    refusals = [other for other in job.incidents if other.fault is FaultClass.REFUSAL]
    loop_refusals = [refusal for refusal in refusals if _has_code(refusal, ErrorCode.LOOP_REFUSED)]
    # Give up if each of the last `limit` attempts was refused. In attempt 7, a limit of 3 looks at attempts 5, 6 and 7.
    for counted_refusals, limit in ((loop_refusals, _MAX_LOOP_REFUSALS), (refusals, _MAX_REFUSALS)):
        if sum(refusal.attempt > attempt.number - limit for refusal in counted_refusals) >= limit:
            hint = "check that the ranks can write to the run directory"
            hint += ", or resume without --capture-loop" if loop_refusals else ""
            return Decision(restart=False, reason=f"not retried: {limit} attempts in a row were refused", hint=hint)

    plan = "leaving the resume to the script; " if _has_code(incident, ErrorCode.LOOP_REFUSED) else ""
    return Decision(restart=True, reason=f"{plan}this uses no restart", is_exempt_from_limits=True)


def _decide_for_final_error(spec: JobSpec, incident: Incident, verdict: Verdict) -> Decision | None:
    """Fail the job if its error is one that another attempt would not fix, whatever `restart.rules` say."""
    if verdict.failure is not None and verdict.failure.code == ErrorCode.RESUME_RISK:
        why = "checkpoint.strict is set" if spec.checkpoint.strict else "the resume would be wrong again"
        return Decision(restart=False, reason=f"not retried: {why}")
    if verdict.failure is not None and verdict.failure.code == ErrorCode.SAVE_CUT_OFF:
        hint = "check the storage, or raise watchdog.exit if the save is only slow"
        return Decision(restart=False, reason="not retried: the script has finished", hint=hint)
    if _has_code(incident, ErrorCode.COMMAND_FAILED):
        return Decision(restart=False, reason="not retried: zrun restarts a command's launches, but not the command")
    if _has_code(incident, ErrorCode.LAUNCHER_PER_RANK):
        return Decision(restart=False, reason="not retried: each rank would start a whole training")
    if verdict.failure is not None and short_type(verdict.failure) == "BdbQuit":
        hint = "remove the breakpoint, or get its prompt in a terminal, or with `zrun launch --detach` and `zrun debug`"
        return Decision(restart=False, reason="not retried: the debugger was quit or had no input", hint=hint)
    return None


def _decide_for_resume_option(job: Job, incident: Incident) -> Decision | None:
    """Decide for a script that has failed with zrun's value for an option like `--resume`. Each attempt tries one."""
    if failure := find_failure(incident, ErrorCode.CLASS_REFUSED):
        hint = _CLASS_HINT.format(at=f" at {failure.where}" if failure.where else "")
        return Decision(restart=False, reason="not retried: the load would fail again", hint=hint)
    if failure := find_failure(incident, ErrorCode.OPTION_EXHAUSTED):
        hint = advise_on_conflict(job, failure.conflict) if failure.conflict else _OPTION_HINT
        return Decision(restart=False, reason=describe_tries(job, incident), hint=hint)
    # At the limit, the failure counts as an ordinary crash, and so uses a restart.
    refused_values = sum(_has_code(other, ErrorCode.OPTION_REFUSED) for other in job.incidents[-_MAX_OPTION_TRIES:])
    if _has_code(incident, ErrorCode.OPTION_REFUSED) and refused_values < _MAX_OPTION_TRIES:
        return Decision(
            restart=True, reason="trying the next value for the script's resume option", is_exempt_from_limits=True
        )
    return None


def _has_code(incident: Incident, code: ErrorCode) -> bool:
    return any(failure.code == code for failure in incident.failures)
