"""Waits out an outage: the job tries again with a growing delay, and the failures count against nothing.

An *outage* is a failure of something outside the job, such as its storage or a data server. diagnosis.py recognizes one
with `attribute_to_outage`, and restart_policy.py then asks `decide_wait`. By default, the next try comes after 2 s at
first, after 20 s once the outage has lasted a minute, and never later than after 120 s.

An outage begins with the first attempt that it ends, and is over once the job gets further than before. Both times are
derived from the job's attempts. The only extra state is `Incident.waited`, which marks a failure that was waited out.

Once an outage has lasted `restart.outage_wait`, its failures count like crashes.
"""

from dataclasses import dataclass, replace
from typing import Final

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.diagnosis.outage import Outage, name_awaited
from zrun.core.states import FaultClass
from zrun.core.strings.formatting import format_duration
from zrun.decisions.job.state import AttemptRecord, Incident, Job
from zrun.decisions.root_cause.classify import Weight, root_cause_weight
from zrun.decisions.root_cause.formatting import Reason
from zrun.decisions.root_cause.verdict import Verdict
from zrun.decisions.transitions import Stage
from zrun.spec.field_types.units import show_duration
from zrun.spec.job import Backoff

DEFAULT_DELAY: Final = Backoff(2.0, 120.0)
_DELAY_SHARE: Final = 1 / 3
"""The delay is this share of the outage so far, which bounds the time lost after its end."""
_STEPLESS_LIMIT_S: Final = 40.0
"""How long a job that has never taken a step keeps trying, from the start of the outage's first attempt."""
_SET_UP_FAILURES: Final = frozenset(
    {
        FailureKind.RAISED,
        FailureKind.EXITED,
        FailureKind.LAUNCH,
        ErrorCode.CHECKPOINT_ERROR,
        ErrorCode.OPTION_REFUSED,
        ErrorCode.OPTION_EXHAUSTED,
    }
)
"""The codes of the failures that missing data can cause in a set-up."""
_REASON_BY_KIND: Final = {
    Outage.STORAGE: "the storage returned an error",
    Outage.SERVER: "a server could not be reached, or answered that it was unavailable",
    Outage.TIMEOUT: "something that the script waited for did not answer in time",
}
_DISGUISED_REASON: Final = (
    "the script had got through its set-up before the outage, so the outage probably caused this too"
)
"""The reason for a failure in the set-up that comes during an outage, although its error shows none."""


@dataclass(frozen=True, slots=True)
class Wait:
    """Try again after `delay_s`, or fail the job if that is None."""

    delay_s: float | None
    reason: str


def attribute_to_outage(job: Job, verdict: Verdict, *, has_lost_node: bool) -> Verdict:
    """Return the verdict with the fault class OUTAGE if an outage has caused the failure, and otherwise unchanged.

    Usually the error shows that, in `failure.outage`. But libraries also disguise an outage, for example as a missing
    file or an empty dataset. So during an outage, the failure of a set-up that has worked before counts too.
    """
    failure = verdict.failure
    if failure is None or verdict.fault is not FaultClass.CRASH:
        return verdict
    if root_cause_weight(failure) > Weight.WEAK:
        return verdict  # a secondary failure: the rank has only lost a peer, or zrun has ended it
    if has_lost_node and failure.outage != Outage.STORAGE:  # that node may have been the server
        return verdict

    if failure.outage in _REASON_BY_KIND:
        why = _REASON_BY_KIND[Outage(failure.outage)]
    elif _failed_in_set_up(job, failure) and _earlier_outage_attempts(job) and _has_taken_a_step(job):
        # The error shows no outage. But one is under way, and the job's earlier steps prove that its set-up can work.
        why = _DISGUISED_REASON
    else:
        return verdict
    # `because` lists the reasons for the user. The main one stays first.
    return replace(verdict, fault=FaultClass.OUTAGE, reasons=(*verdict.reasons[:1], Reason(why), *verdict.reasons[1:]))


def _failed_in_set_up(job: Job, failure: Failure) -> bool:
    """Return whether the attempt has failed before any step, and no leak (`growth`) or limit on files explains that."""
    has_stepped = failure.phase == "step" or (job.latest_attempt is not None and bool(job.latest_attempt.first_step))
    if has_stepped:
        return False
    has_other_cause = failure.growth or failure.open_files_limit
    return failure.code in _SET_UP_FAILURES and not has_other_cause


def decide_wait(job: Job, attempt: AttemptRecord, incident: Incident) -> Wait | None:
    """Return how to go on after an outage has ended `attempt`, or None if the ordinary rules apply."""
    if incident.fault is not FaultClass.OUTAGE or job.spec is None:
        return None

    limit_s = job.spec.restart.outage_wait_s
    lasted_s = _duration_s(job, incident)
    if lasted_s >= limit_s:
        return None

    delay_bounds = job.spec.restart.backoff.get(FaultClass.OUTAGE, DEFAULT_DELAY)
    delay_s = min(max(delay_bounds.min_s, round(lasted_s * _DELAY_SHARE)), delay_bounds.max_s, limit_s - lasted_s)
    awaited = _name_awaited(job, incident)
    if not _has_taken_a_step(job):
        return _wait_briefly(job, attempt, incident, delay_s, awaited)

    so_far = f"{format_duration(lasted_s)} of" if lasted_s else "for"
    limit = f"{so_far} at most {show_duration(limit_s)} (restart.outage_wait)"
    return Wait(delay_s, f"waiting for {awaited}, {limit}; next try in {delay_s:.0f} s, which uses no restart")


def _wait_briefly(job: Job, attempt: AttemptRecord, incident: Incident, delay_s: float, awaited: str) -> Wait:
    """Decide the wait of a job that has never taken a step. It is short, since a server's address may be mistyped."""
    first_attempt = next(iter(_earlier_outage_attempts(job)), attempt)
    attempt_s = incident.opened_at - attempt.ordered_at
    # The longest delay after which another attempt of the same length would still end in time. If the first attempt
    # began at 0 s, and this one has run from 14 s to 24 s, that is 40 - 24 - 10 = 6 s.
    room_s = first_attempt.ordered_at + _STEPLESS_LIMIT_S - incident.opened_at - attempt_s
    if first_attempt is attempt:  # one lost request must not end a job, however long its set-up takes
        room_s = delay_s

    # The delay may be cut to fit, but not to less than a second.
    if room_s < min(delay_s, 1.0):
        return Wait(None, f"zrun waits no longer for {awaited}, because the job has never taken a step")
    delay_s = min(delay_s, room_s)
    return Wait(delay_s, f"waiting briefly for {awaited}, as the job has taken no step; next try in {delay_s:.0f} s")


def describe_end_of_wait(job: Job, incident: Incident) -> str:
    """Return why the job fails once the ordinary rules have given up on an outage."""
    waited = f"zrun waited {format_duration(_duration_s(job, incident))} for {_name_awaited(job, incident)}"
    return f"the outage has outlasted restart.outage_wait: {waited}"


def advise_on_outage(job: Job, incident: Incident) -> str:
    """Return what to check after an outage has failed the job."""
    outage = _kind_of(job, incident)
    if outage == Outage.STORAGE:
        return "check that the storage is mounted and readable"
    if outage != Outage.SERVER:
        return "check what the script was waiting for"
    return "check that the server is up" if _has_taken_a_step(job) else "check the address, and that the server is up"


def may_blame_data(incident: Incident, failure: Failure) -> bool:
    """Return whether a failure counts against its sample or batch.

    In an outage, it counts only once zrun has stopped waiting. Otherwise, it counts unless its own error shows an
    outage, as a refused connection does.
    """
    if incident.verdict is not None and incident.verdict.fault is FaultClass.OUTAGE:
        return not incident.waited
    return failure.outage is None


def is_waiting(job: Job) -> bool:
    """Return whether the job is between two attempts because of an outage."""
    incident = job.open_incident
    return job.stage is Stage.RETRYING and incident is not None and incident.waited


def _earlier_outage_attempts(job: Job) -> list[AttemptRecord]:
    """Return the attempts before the current one that the same outage has ended, oldest first."""
    attempts: list[AttemptRecord] = []
    # Go back as far as the user's latest launch or resume, or the last attempt that got further than all before it.
    for attempt in reversed(job.attempts):
        if attempt.number <= job.launched_after:
            break
        # Incidents are numbered from 1.
        verdict = job.incidents[attempt.incident - 1].verdict if attempt.incident else None
        if attempt is not job.latest_attempt and verdict is not None and verdict.fault is FaultClass.OUTAGE:
            attempts.insert(0, attempt)
        if attempt.completed > attempt.best_before:
            break
    return attempts


def _incidents(job: Job, latest: Incident) -> list[Incident]:
    """Return the incidents of the current outage, oldest first."""
    earlier = [job.incidents[attempt.incident - 1] for attempt in _earlier_outage_attempts(job) if attempt.incident]
    return [*earlier, latest]


def _duration_s(job: Job, latest: Incident) -> float:
    return latest.opened_at - _incidents(job, latest)[0].opened_at


def _kind_of(job: Job, latest: Incident) -> str | None:
    """Return the newest kind that an error has shown. A disguised failure shows none."""
    failures = (
        incident.verdict.failure for incident in reversed(_incidents(job, latest)) if incident.verdict is not None
    )
    return next((failure.outage for failure in failures if failure is not None and failure.outage), None)


def _name_awaited(job: Job, latest: Incident) -> str:
    """Return the words for what the job is waiting for, such as its storage."""
    return name_awaited(_kind_of(job, latest))


def _has_taken_a_step(job: Job) -> bool:
    return job.best_step > 0 or any(attempt.first_step or attempt.highest_completed_step for attempt in job.attempts)
