"""Decides whether to restart after a fault, and explains the decision.

job/end.py calls `decide`, which does not modify the job, and then `charge`, which updates the budgets in `job.spent`.
The first of these steps that has an answer decides:

1. `_decide`: settings and errors that rule out a restart, and the free restarts after a refusal or in an outage.
2. `_decide_by_cause`: a resume option that has not worked, or a node that is to blame. If a job has already run and
   cannot start on a new node, the fault counts against that node.
3. `_decide_by_blame`: bad data (*poison*), a bug, or too many attempts without progress.
4. `_decide_by_budget`: the ordinary restart.

In a *refusal*, zrun's code in the ranks ends an attempt on purpose, so that the next one resumes in another way. A
*resume option* is an argument of the script, such as `--resume`, for which zrun tries one value per attempt. The ranks
remember both in their *ledger*, a record in the run directory that outlives the attempt.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from zrun.core.batches.bad_samples import label_of
from zrun.core.diagnosis.error_codes import NOT_RESTORABLE, ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.states import UNCHARGED, FaultClass
from zrun.decisions.job.membership.crash_loop import MAX_CRASHES, consecutive_crashes, crash_backoff_s
from zrun.decisions.job.membership.exclusion import can_continue_without, find_replacements
from zrun.decisions.job.membership.node_faults import find_broken_nodes
from zrun.decisions.job.membership.rank_move import propose_move
from zrun.decisions.job.recovery.appends import reason_not_to_repeat
from zrun.decisions.job.recovery.batch_quarantine import QuarantineDecision, steps_to_synchronize
from zrun.decisions.job.recovery.blame import (
    INFRASTRUCTURE_FAULTS,
    Culprit,
    assign_blame,
    made_progress,
    may_be_coincidence,
)
from zrun.decisions.job.recovery.outages import advise_on_outage, decide_wait, describe_end_of_wait
from zrun.decisions.job.recovery.restart_rules import Match, first_match
from zrun.decisions.job.recovery.retry_save import ended_in_retry_save
from zrun.decisions.job.state import AttemptRecord, Incident, Job, RankMove
from zrun.decisions.policy import Policy
from zrun.decisions.root_cause.classify import short_type
from zrun.decisions.root_cause.verdict import Verdict
from zrun.spec.job import DEFAULT_BACKOFF, Backoff, Restart

_BEFORE_RANKS: Final = frozenset({FailureKind.SETUP, FailureKind.LAUNCH})

# Refusals and tries of a resume option use no budget. Ranks that cannot write their ledger would forget them, and
# repeat the same one forever. These limits end such a job.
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
_OBSERVE_HINT: Final = "launch it without --observe to have faults restarted"
_APPEND_HINT: Final = "if the script skips finished work, allow restarts with --max-restarts or restart.max_restarts"


def find_faulty_new_nodes(job: Job, attempt: AttemptRecord, incident: Incident) -> tuple[str, ...]:
    """Return the new nodes that kept the attempt from starting, or none if there was also another cause."""
    verdict = incident.verdict
    if verdict is None or verdict.failure is None or verdict.failure.kind not in _BEFORE_RANKS:
        return ()

    # A node is proven if the job has run on it since the user's latest launch or resume.
    proven_nodes = {
        node
        for before in job.attempts
        if before.number > job.launched_after and before.started_at is not None
        for node in before.nodes
    }
    new_nodes = [node for node in attempt.nodes if node not in proven_nodes]
    if not proven_nodes or attempt.started_at is not None:
        return ()

    failures = [failure for failure in incident.failures if failure.kind in _BEFORE_RANKS]
    nodes_by_failure = [_implicated_nodes(failure, new_nodes) for failure in failures]
    return tuple(sorted({node for nodes in nodes_by_failure for node in nodes})) if all(nodes_by_failure) else ()


def _implicated_nodes(failure: Failure, new_nodes: list[str]) -> list[str]:
    """Return the failure's node if it is new, or else the new nodes that it could not reach."""
    if failure.node in new_nodes:
        return [failure.node]
    return [node for node in new_nodes if node in failure.unreachable_nodes]


@dataclass(frozen=True, slots=True)
class Decision:
    """A restart decision. `charged` is the fault class whose budget pays, and `quarantine` the data to leave out.

    What `charge` records depends on which field is set:

        Field            Uses a budget    Counts as an attempt without progress    Remembered, to recognize a repeat
        free or unfit    no               no                                       no
        move             no               no                                       yes
        charged          yes              if it made none (see below)              yes

    A quarantine counts as progress, and an infrastructure fault leaves that count as it is.
    """

    restart: bool
    reason: str
    backoff_s: float = 0.0
    charged: FaultClass | None = None
    quarantine: tuple[str, ...] = ()
    lift: tuple[str, ...] = ()
    """The data to take back, because leaving it out has not helped."""
    unfit: tuple[str, ...] = ()
    """New nodes on which the job could not start. Those in `exclude` are suspected of a fault instead."""
    hint: str = ""
    """What the user can do if a plain `zrun resume` would fail again."""
    sync_steps: tuple[int, int] | None = None
    """The steps that later attempts synchronize to locate a device error."""
    exclude: tuple[str, ...] = ()
    """Suspect nodes that the next attempt avoids."""
    move: RankMove | None = None
    """Set if ranks move to another node, to show whether their failure follows them."""
    recurs: bool = False
    """Another attempt is expected to fail in the same way."""
    free: bool = False
    """The failure was of zrun's making or part of an outage, and counts against no limit."""
    waits: bool = False
    """The restart is one try in the wait for an outage to end."""
    first_incident: int | None = None
    """The incident in which the bug first came. Set if it shows the bug's step or batch better than the latest."""


def forbids_restarts(job: Job) -> bool:
    """Return whether only a user's command may start another attempt, even where a restart would cost no budget."""
    if job.spec is None:
        return False
    # A script that takes no steps and appends to data files would append the same data again.
    would_repeat = job.spec.restart.policy == "auto" and bool(reason_not_to_repeat(job))
    return job.spec.observe or would_repeat or _is_max_restarts_zero(job)


def _is_max_restarts_zero(job: Job) -> bool:
    """Return whether `max_restarts` is 0. Before V3, that still allowed the restarts that have no limited budget."""
    return job.policy >= Policy.V3 and job.spec is not None and job.spec.restart.max_restarts == 0


def decide(job: Job, attempt: AttemptRecord, incident: Incident) -> Decision:
    """Decide whether to restart. The incident must have a verdict, and the attempt must have ended on every node."""
    decision = _decide(job, attempt, incident)
    # Whichever rule has given up during an outage, tell the user which server or storage to check.
    if incident.fault is FaultClass.OUTAGE and not (decision.restart or decision.hint):
        return replace(decision, hint=advise_on_outage(job, incident))
    return decision


def _decide(job: Job, attempt: AttemptRecord, incident: Incident) -> Decision:
    """Apply the first rule that fits. Those that forbid a restart come before the cause and the budgets."""
    verdict = incident.verdict
    spec = job.spec
    if verdict is None or spec is None:
        raise AssertionError("no decision without a verdict")

    # The user has launched an unfinished job again, whose agents are gone. No setting forbids that new attempt.
    if attempt.missing_since_launch and (forbids_restarts(job) or spec.restart.policy == "never"):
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
        return Decision(restart=True, reason=reason, free=True)

    if spec.restart.policy == "never":
        return Decision(restart=False, reason="restart.policy is never")
    if incident.suspected is not None and verdict.fault is FaultClass.HANG and spec.watchdog.on_hang == "stop":
        return Decision(restart=False, reason="watchdog.on_hang is stop")

    # Another attempt would not fix the following failures.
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
    if job.policy >= Policy.V2 and verdict.failure is not None and short_type(verdict.failure) == "BdbQuit":
        hint = "remove the breakpoint, or get its prompt in a terminal, or with `zrun launch --detach` and `zrun debug`"
        return Decision(restart=False, reason="not retried: the debugger was quit or had no input", hint=hint)

    rule = first_match(spec.restart.rules, verdict)
    if rule is not None and rule.do == "fail":
        return Decision(restart=False, reason=f"restart.rules say fail for {rule.what}")
    # If all nodes are shutting down, the next two rules must not fail the job. A restart that finds no node ends it as
    # PREEMPTED instead (job/start.py).
    all_leave = all(job.nodes[node].leaving_in_s is not None for node in attempt.nodes)
    if _is_max_restarts_zero(job) and not all_leave:
        return Decision(restart=False, reason="not retried: max_restarts is 0")
    if spec.restart.policy == "auto" and rule is None and not all_leave and (reason := reason_not_to_repeat(job)):
        return Decision(restart=False, reason=reason, hint=_APPEND_HINT)

    # An outage is retried for free until `restart.outage_wait` is over. A wait without a delay means giving up.
    if (outage_wait := decide_wait(job, attempt, incident)) is not None:
        if outage_wait.delay_s is None:
            return Decision(restart=False, reason=outage_wait.reason)
        delay_s = 0.0 if all_leave else outage_wait.delay_s
        return Decision(restart=True, reason=outage_wait.reason, backoff_s=delay_s, free=True, waits=True)

    decision = _decide_by_cause(job, attempt, incident, verdict, rule)
    # An outage gets here only once its wait is over. If the job fails now, name that as the reason, and not a bug or
    # a budget. A decision with a hint of its own is more specific, and stays.
    if incident.fault is FaultClass.OUTAGE and not (decision.restart or decision.hint):
        return replace(decision, reason=describe_end_of_wait(job, incident), recurs=False)
    return decision


def _decide_by_cause(
    job: Job, attempt: AttemptRecord, incident: Incident, verdict: Verdict, rule: Match | None
) -> Decision:
    """Decide for a job that may restart. `rule` is the user's rule that asks for a restart, if one matches."""
    if _has_code(incident, ErrorCode.OPTION_EXHAUSTED):
        reason = "not retried: the script has taken no step with any of zrun's values for its resume option"
        return Decision(restart=False, reason=reason, hint=_OPTION_HINT)
    refused_values = sum(_has_code(other, ErrorCode.OPTION_REFUSED) for other in job.incidents[-_MAX_OPTION_TRIES:])
    if _has_code(incident, ErrorCode.OPTION_REFUSED) and refused_values < _MAX_OPTION_TRIES:
        return Decision(restart=True, reason="trying the next value for the script's resume option", free=True)

    newcomers = find_faulty_new_nodes(job, attempt, incident)
    if newcomers:
        return Decision(restart=True, reason=_describe_exclusion(newcomers), unfit=newcomers)
    if broken := find_broken_nodes(incident):
        return _decide_for_hardware(job, attempt, broken)
    if rule is None and (move_decision := _decide_to_move(job, attempt, incident, verdict)):
        return move_decision

    agent_or_shim_crashes = consecutive_crashes(job, incident)
    if rule is None and (blame_decision := _decide_by_blame(job, attempt, incident, verdict, agent_or_shim_crashes)):
        return blame_decision

    decision = _decide_by_budget(
        job, attempt, verdict.fault, f"restart.rules say restart for {rule.what}; " if rule else ""
    )
    if decision.restart and (backoff_s := crash_backoff_s(agent_or_shim_crashes)) > decision.backoff_s:
        reason = f"{agent_or_shim_crashes} attempts in a row failed on {verdict.node}; retrying in {backoff_s:g} s"
        return replace(decision, reason=reason, backoff_s=backoff_s)
    # After a device error, the retry waits for the GPU in the suspect steps, to find the step that causes it.
    if decision.restart and (steps := steps_to_synchronize(job, verdict.failure)):
        return replace(decision, sync_steps=steps)
    return decision


def _has_code(incident: Incident, code: ErrorCode) -> bool:
    return any(failure.code == code for failure in incident.failures)


def _decide_for_refusal(job: Job, attempt: AttemptRecord, incident: Incident) -> Decision:
    """Restart for free after zrun has refused a resume or a set-up, unless that keeps happening."""
    refusals = [other for other in job.incidents if other.fault is FaultClass.REFUSAL]
    loop_refusals = [refusal for refusal in refusals if _has_code(refusal, ErrorCode.LOOP_REFUSED)]
    # Give up if each of the last `limit` attempts was refused. In attempt 7, a limit of 3 looks at attempts 5, 6 and 7.
    for counted_refusals, limit in ((loop_refusals, _MAX_LOOP_REFUSALS), (refusals, _MAX_REFUSALS)):
        if sum(refusal.attempt > attempt.number - limit for refusal in counted_refusals) >= limit:
            hint = "check that the ranks can write to the run directory"
            hint += ", or resume without --capture-loop" if loop_refusals else ""
            return Decision(restart=False, reason=f"not retried: {limit} attempts in a row were refused", hint=hint)

    plan = "leaving the resume to the script; " if _has_code(incident, ErrorCode.LOOP_REFUSED) else ""
    return Decision(restart=True, reason=f"{plan}this uses no restart", free=True)


def _decide_for_hardware(job: Job, attempt: AttemptRecord, broken: tuple[str, ...]) -> Decision:
    """Continue without the broken nodes, or else retry on them.

    Replacement is free only if the nodes confirm the fault. Otherwise an error that occurs everywhere could put a whole
    cluster in quarantine.
    """
    names = ", ".join(broken)
    replaceable = can_continue_without(job, broken)
    if replaceable and all(job.nodes[node].hardware_problem for node in broken):
        return Decision(restart=True, reason=f"continuing without {names}", exclude=broken)

    decision = _decide_by_budget(job, attempt, FaultClass.HARDWARE, "")
    if not decision.restart:
        return replace(decision, hint=f"repair or replace {names} (see `zrun doctor`), then run `zrun resume`")
    if replaceable:
        return replace(decision, reason=f"continuing without {names}", backoff_s=0.0, exclude=broken)
    return replace(decision, reason=f"no node can replace {names}; {decision.reason}")


def _decide_to_move(job: Job, attempt: AttemptRecord, incident: Incident, verdict: Verdict) -> Decision | None:
    """Try a repeated failure on another node before blaming the data or the code. The extra attempt is free."""
    move = propose_move(job, incident)
    # Moving takes a node to move to. Although it is free, it is offered only while the budget would allow a restart.
    if move is None or not find_replacements(job) or not _decide_by_budget(job, attempt, verdict.fault, "").restart:
        return None
    reason = f"the same failure twice on {move.node}: moving its ranks to another node"
    steps = steps_to_synchronize(job, verdict.failure)
    return Decision(restart=True, reason=reason, exclude=(move.node,), move=move, sync_steps=steps)


def _decide_by_blame(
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
        return _crash_loop(verdict, crashes)

    recurs = not may_be_coincidence(verdict.failure)
    if blame.culprit is Culprit.BUG:
        return Decision(
            restart=False, reason=blame.reason, hint=blame.hint, recurs=recurs, first_incident=blame.first_incident
        )
    if blame.culprit is Culprit.UNDECIDED or made_progress(attempt) or verdict.fault in INFRASTRUCTURE_FAULTS:
        return None

    failures_in_a_row = job.spent.without_progress + 1
    allowed = job.spec.restart.max_without_progress if job.spec is not None else 0
    if failures_in_a_row <= allowed:
        return None
    reason = f"{failures_in_a_row} attempts in a row without progress (max_without_progress {allowed})"
    return Decision(restart=False, reason=reason, recurs=recurs)


def charge(job: Job, attempt: AttemptRecord, verdict: Verdict, decision: Decision) -> None:
    """Charge the decision to the job's restart budgets."""
    if decision.unfit or decision.free:
        return
    spent = job.spent
    # The next decision compares this signature with its own, to recognize a repeat.
    spent.same_as = verdict.same_as
    spent.sync_steps = decision.sync_steps or spent.sync_steps
    # Since V3, zrun holds no host memory in the attempts after one that has run out of it.
    if job.policy >= Policy.V3 and verdict.fault is FaultClass.OOM:
        spent.host_oom |= verdict.failure is None or verdict.failure.code != ErrorCode.DEVICE_OOM
    spent.move = decision.move or spent.move

    if verdict.fault not in INFRASTRUCTURE_FAULTS and decision.move is None:
        advanced = made_progress(attempt) or bool(decision.quarantine)
        spent.without_progress = 0 if advanced else spent.without_progress + 1
    if decision.charged is not None:
        spent.by_class[decision.charged] = spent.by_class.get(decision.charged, 0) + 1
        # A class with an unlimited budget does not count toward `max_restarts` either.
        if budget_limit(job, decision.charged) is not None:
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
        if limit is not None and fault not in {FaultClass.SETUP, FaultClass.OUTAGE, *UNCHARGED}:
            budgets[fault.value] = max(0, limit - job.spent.by_class.get(fault, 0))
    return budgets


def _describe_exclusion(newcomers: Sequence[str]) -> str:
    return (
        f"the job has run on other nodes and could not be started on {', '.join(newcomers)}: continuing on the "
        "remaining nodes"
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


def _crash_loop(verdict: Verdict, crashes: int) -> Decision:
    process = "shim" if verdict.failure is not None and verdict.failure.code == ErrorCode.SHIM_DIED else "agent"
    return Decision(
        restart=False,
        reason=f"crash loop: zrun's {process} on {verdict.node} failed in {crashes} attempts in a row",
        hint=f"read the {process}'s log, run `zrun doctor` on {verdict.node}, then `zrun resume`",
    )


def _decide_for_batch(job: Job, poison: QuarantineDecision, verdict: Verdict) -> Decision:
    """Restart without the bad data, or fail if the quarantine, the user's rules or the budget do not allow that."""
    # `entries` is the data to leave out from now on. `lift` is set if data was left out, and the failure came anyway.
    if poison.lift or not poison.entries:
        recurs = bool(poison.lift)
        return Decision(restart=False, reason=poison.reason, lift=poison.lift, recurs=recurs, hint=poison.hint)

    rules = job.spec.restart.rules if job.spec is not None else ()
    rule = first_match(rules, replace(verdict, fault=FaultClass.POISON))  # the class is known only now
    if rule is not None and rule.do == "fail":
        cause = ", ".join(map(label_of, poison.entries))
        return Decision(restart=False, reason=f"{cause} caused the failure, and restart.rules say fail for {rule.what}")

    spent = job.spent.by_class.get(FaultClass.POISON, 0)
    limit = budget_limit(job, FaultClass.POISON)
    if limit is not None and spent >= limit:
        return Decision(
            restart=False, reason=f"{poison.reason}, but restart.budgets.poison allows only {limit} restarts"
        )
    return Decision(restart=True, reason=poison.reason, charged=FaultClass.POISON, quarantine=poison.entries)


def _decide_by_budget(job: Job, attempt: AttemptRecord, fault: FaultClass, prefix: str) -> Decision:
    """Restart if both the fault's budget and `max_restarts` allow it. `prefix` opens the reason."""
    if fault is FaultClass.OUTAGE:  # the wait for it is over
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
        return Decision(restart=True, reason=reason, backoff_s=_backoff(job, attempt, restart, fault), charged=fault)
    if used >= limit:
        return Decision(restart=False, reason=f"the {fault} budget of {limit} is exhausted without progress")
    if job.spent.restarts >= restart.max_restarts:
        return Decision(restart=False, reason=f"max_restarts of {restart.max_restarts} is exhausted without progress")

    wait = _backoff(job, attempt, restart, fault)
    # The total to show: with a budget of 5, of which 1 is used, and 2 of `max_restarts` left, this is "restart 2 of 3".
    most = min(limit, used + restart.max_restarts - job.spent.restarts)
    reason = f"{prefix}{kind}restart {used + 1} of {most}" + (f" in {wait:g} s" if wait else "")
    return Decision(restart=True, reason=reason, backoff_s=wait, charged=fault)


def _backoff(job: Job, attempt: AttemptRecord, restart: Restart, fault: FaultClass) -> float:
    """Return 0 after progress, or else a delay that doubles with each consecutive failure from min to max."""
    if made_progress(attempt):
        return 0.0
    wait: Backoff = restart.backoff.get(fault) or restart.backoff.get("crash") or DEFAULT_BACKOFF["crash"]
    # The exponent is capped so that the power cannot overflow.
    doubled = wait.min_s * 2.0 ** min(job.spent.without_progress, 30)
    return min(wait.max_s, doubled)
