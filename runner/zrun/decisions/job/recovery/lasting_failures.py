"""Decides what to do about a failure that a plain retry would only repeat.

After bad data (*poison*), the job may restart without that data. It fails after a bug, a checkpoint that cannot be
loaded, repeated crashes of zrun's own processes, or too many attempts without progress.
"""

from dataclasses import replace

from zrun.core.batches.bad_samples import label_of
from zrun.core.diagnosis.error_codes import NOT_RESTORABLE, ErrorCode
from zrun.core.diagnosis.failure import Failure
from zrun.core.states import FaultClass
from zrun.decisions.job.membership.crash_loop import MAX_CRASHES
from zrun.decisions.job.recovery.batch_quarantine import QuarantineDecision
from zrun.decisions.job.recovery.blame import (
    INFRASTRUCTURE_FAULTS,
    Culprit,
    assign_blame,
    made_progress,
    may_be_coincidence,
)
from zrun.decisions.job.recovery.budgets import budget_limit
from zrun.decisions.job.recovery.decision import Decision
from zrun.decisions.job.recovery.restart_rules import first_match
from zrun.decisions.job.state import AttemptRecord, Incident, Job
from zrun.decisions.root_cause.verdict import Verdict


def decide_by_blame(
    job: Job, attempt: AttemptRecord, incident: Incident, verdict: Verdict, crashes: int
) -> Decision | None:
    """Return the decision for a failure that a plain retry would not fix, or else None.

    `crashes` counts the attempts in a row in which zrun's own agent or shim has failed.
    """
    blame = assign_blame(job, attempt, incident, verdict)
    if blame.data is not None:
        return replace(_decide_for_batch(job, blame.data, verdict), first_incident=blame.first_incident)
    if verdict.failure is not None and verdict.failure.code in NOT_RESTORABLE:
        return _not_restorable(job, verdict, verdict.failure)
    if crashes >= MAX_CRASHES:
        return _crash_loop(job, verdict, crashes)

    # A kill from outside, for example, may hit twice by chance.
    is_expected_to_recur = not may_be_coincidence(verdict.failure)
    if blame.culprit is Culprit.BUG:
        return Decision(
            restart=False,
            reason=blame.reason,
            hint=blame.hint,
            is_expected_to_recur=is_expected_to_recur,
            first_incident=blame.first_incident,
        )

    # A retry is worthwhile if it will show who is to blame, if the job advances, or after a fault such as a lost node.
    if blame.culprit is Culprit.UNDECIDED or made_progress(attempt) or verdict.fault in INFRASTRUCTURE_FAULTS:
        return None

    failures_in_a_row = job.spent.without_progress + 1
    allowed = job.spec.restart.max_without_progress if job.spec is not None else 0
    if failures_in_a_row <= allowed:
        return None
    reason = f"{failures_in_a_row} attempts in a row without progress (max_without_progress {allowed})"
    return Decision(restart=False, reason=reason, is_expected_to_recur=is_expected_to_recur)


def _decide_for_batch(job: Job, poison: QuarantineDecision, verdict: Verdict) -> Decision:
    """Restart without the bad data, or fail if the quarantine, the user's rules or the budget do not allow that."""
    # Fail if leaving data out has not helped, or if there is none that may be left out. `poison.reason` says which.
    if poison.data_to_unquarantine or not poison.data_to_quarantine:
        is_expected_to_recur = bool(poison.data_to_unquarantine or poison.suspect_data)
        return Decision(
            restart=False,
            reason=poison.reason,
            data_to_unquarantine=poison.data_to_unquarantine,
            is_expected_to_recur=is_expected_to_recur,
            hint=poison.hint,
            suspect_data=poison.suspect_data,
        )

    rules = job.spec.restart.rules if job.spec is not None else ()
    rule = first_match(rules, replace(verdict, fault=FaultClass.POISON))  # the class is known only now
    if rule is not None and rule.do == "fail":
        cause = ", ".join(map(label_of, poison.data_to_quarantine))
        return Decision(restart=False, reason=f"{cause} caused the failure, and restart.rules say fail for {rule.what}")

    spent = job.spent.by_class.get(FaultClass.POISON, 0)
    limit = budget_limit(job, FaultClass.POISON)
    if limit is not None and spent >= limit:
        return Decision(
            restart=False, reason=f"{poison.reason}, but restart.budgets.poison allows only {limit} restarts"
        )
    return Decision(
        restart=True,
        reason=poison.reason,
        charged_fault_class=FaultClass.POISON,
        data_to_quarantine=poison.data_to_quarantine,
    )


def _not_restorable(job: Job, verdict: Verdict, failure: Failure) -> Decision:
    """Fail a job whose checkpoint cannot be loaded, and say how to get past that."""
    hint = "select another checkpoint with checkpoint.resume, or start over with zrun launch --fresh"
    advice = hint
    if failure.code == ErrorCode.CHECKPOINT_MISMATCH:
        options = " ".join(f"--allow-changed {key}" for key in failure.changed_keys or ["KEY"])
        hint = f"zrun resume {options} {job.job}"
        advice = f"if the change is intended, run {hint}"
    message = "" if str(failure.message) in verdict.headline else f"{failure.message}; "
    return Decision(restart=False, reason=f"not retried: {message}{advice}", hint=hint)


def _crash_loop(job: Job, verdict: Verdict, crashes: int) -> Decision:
    process = "shim" if verdict.failure is not None and verdict.failure.code == ErrorCode.SHIM_DIED else "agent"
    return Decision(
        restart=False,
        reason=f"crash loop: zrun's {process} on {verdict.node} failed in {crashes} attempts in a row",
        hint=f"read the {process}'s log, run `zrun doctor` on {verdict.node}, then `zrun resume {job.job}`",
    )
