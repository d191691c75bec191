"""Allows the ordinary restart while its budget lasts, and counts what the job has used in `job.spent`.

Each class of fault, such as crash or hang, has its own budget. `max_restarts` limits their sum.
"""

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.states import UNCHARGED, FaultClass
from zrun.decisions.job.recovery.blame import INFRASTRUCTURE_FAULTS, made_progress
from zrun.decisions.job.recovery.decision import Decision
from zrun.decisions.job.state import AttemptRecord, Job
from zrun.decisions.root_cause.verdict import Verdict
from zrun.spec.job import DEFAULT_BACKOFF, Backoff, Restart


def decide_by_budget(job: Job, attempt: AttemptRecord, fault: FaultClass, prefix: str) -> Decision:
    """Restart if both the fault's budget and `max_restarts` allow it. `prefix` opens the reason."""
    # Retries during an outage are free. Once zrun has given up waiting for its end, the failure counts as a crash.
    if fault is FaultClass.OUTAGE:
        fault = FaultClass.CRASH
    spec = job.spec
    limit = budget_limit(job, fault)
    restart = spec.restart if spec is not None else Restart()
    used = job.spent.by_class.get(fault, 0)

    # The reason normally names the class, as in "crash restart 1 of 3". If the ranks have taken different `paths`
    # through the script, the crash or hang is only a symptom. Its budget pays, but the reason omits the word.
    verdict = job.open_incident.verdict if job.open_incident is not None else None
    kind = "" if verdict is not None and verdict.paths else f"{fault} "

    if limit is None:
        reason = f"{prefix}{kind}restarts are unlimited"
        return Decision(
            restart=True, reason=reason, backoff_s=_backoff(job, attempt, restart, fault), charged_fault_class=fault
        )
    if used >= limit:
        return Decision(restart=False, reason=f"the {fault} budget of {limit} is exhausted without progress")
    if job.spent.restarts >= restart.max_restarts:
        return Decision(restart=False, reason=f"max_restarts of {restart.max_restarts} is exhausted without progress")

    wait = _backoff(job, attempt, restart, fault)
    # The total to show: with a budget of 5, of which 1 is used, and 2 of `max_restarts` left, this is "restart 2 of 3".
    most = min(limit, used + restart.max_restarts - job.spent.restarts)
    reason = f"{prefix}{kind}restart {used + 1} of {most}" + (f" in {wait:g} s" if wait else "")
    return Decision(restart=True, reason=reason, backoff_s=wait, charged_fault_class=fault)


def _backoff(job: Job, attempt: AttemptRecord, restart: Restart, fault: FaultClass) -> float:
    """Return 0 after progress, or else a delay that doubles with each consecutive failure from min to max."""
    if made_progress(attempt):
        return 0.0
    wait: Backoff = restart.backoff.get(fault) or restart.backoff.get("crash") or DEFAULT_BACKOFF["crash"]
    # The exponent is capped so that the power cannot overflow.
    doubled = wait.min_s * 2.0 ** min(job.spent.without_progress, 30)
    return min(wait.max_s, doubled)


def charge_restart_budgets(job: Job, attempt: AttemptRecord, verdict: Verdict, decision: Decision) -> None:
    """Charge the decision to the job's restart budgets, and record what later attempts and decisions need."""
    # The job does not pay for new nodes on which it could not start, nor for a failure due to zrun or an outage.
    if decision.nodes_unable_to_start or decision.is_exempt_from_limits:
        return

    spent = job.spent
    # The next decision compares this signature with its own, to recognize a repeat.
    spent.same_as = verdict.same_as
    # Later attempts wait for the GPU in these steps, to find the one that causes a device error.
    spent.sync_steps = decision.sync_steps or spent.sync_steps
    # After an attempt has run out of host memory, as opposed to GPU memory, zrun holds none in later attempts.
    if verdict.fault is FaultClass.OOM:
        spent.host_oom |= verdict.failure is None or verdict.failure.code != ErrorCode.DEVICE_OOM

    # A `move` puts ranks on another node, to show whether their failure follows them.
    spent.move = decision.move or spent.move
    # Count attempts without progress, except after a fault such as a lost node, or when such an experiment follows.
    if verdict.fault not in INFRASTRUCTURE_FAULTS and decision.move is None:
        # Finding bad data counts as progress, because the next attempt leaves it out.
        advanced = made_progress(attempt) or bool(decision.data_to_quarantine)
        spent.without_progress = 0 if advanced else spent.without_progress + 1

    if decision.charged_fault_class is not None:
        spent.by_class[decision.charged_fault_class] = spent.by_class.get(decision.charged_fault_class, 0) + 1
        # A class with an unlimited budget does not count toward `max_restarts` either.
        if budget_limit(job, decision.charged_fault_class) is not None:
            spent.restarts += 1


def budget_limit(job: Job, fault: FaultClass) -> int | None:
    """Return the budget of a fault class, or None if unlimited. A class without one uses the crash limit."""
    budgets = job.spec.restart.budgets if job.spec is not None else Restart().budgets
    limit: int | None = getattr(budgets, fault.value, budgets.crash)
    return limit


def remaining_budgets(job: Job) -> dict[str, int]:
    """Return the remainder of each limited budget, for display."""
    budgets: dict[str, int] = {}
    for fault in FaultClass:
        limit = budget_limit(job, fault)
        # These classes have no budget of their own to show.
        if limit is not None and fault not in {FaultClass.SETUP, FaultClass.OUTAGE, *UNCHARGED}:
            budgets[fault.value] = max(0, limit - job.spent.by_class.get(fault, 0))
    return budgets
