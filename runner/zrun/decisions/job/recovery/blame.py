"""Decides whether a failure is a bug, bad data or chance. lasting_failures.py acts on the answer.

Say that a rank raises on batch 57. Once, that may be chance, and the job restarts. If that batch keeps failing, it is
bad data, which can be left out, or *quarantined*. If the error then comes without the batch too, it is a bug.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.states import FaultClass
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.job.membership.node_faults import is_unexplained_hang
from zrun.decisions.job.recovery.batch_quarantine import QuarantineDecision, decide_quarantine
from zrun.decisions.job.recovery.batch_strikes import is_newly_located, steps_to_synchronize
from zrun.decisions.job.recovery.different_paths import reason_not_to_start_over
from zrun.decisions.job.recovery.epoch_errors import is_at_one_place, recurs_in_each_epoch
from zrun.decisions.job.recovery.error_patterns import (
    Occurrence,
    find_occurrences,
    first_at_each_step,
    is_in_first_step,
    is_script_exception,
)
from zrun.decisions.job.recovery.requests import asks_for_restarts
from zrun.decisions.job.recovery.sample_quarantine import awaits_next_strike, decide_for_samples
from zrun.decisions.job.recovery.start_errors import describe_start_error
from zrun.decisions.job.state import AttemptRecord, Incident, Job
from zrun.decisions.root_cause.classify import Weight, is_out_of_memory, root_cause_weight
from zrun.decisions.root_cause.signature import EXTERNAL_SIGNALS
from zrun.decisions.root_cause.verdict import Verdict

INFRASTRUCTURE_FAULTS: Final = frozenset(
    {FaultClass.NODE, FaultClass.PREEMPTION, FaultClass.MEMBERSHIP, FaultClass.HARDWARE}
)
"""Infrastructure faults, which say nothing about whether the job itself works."""
_SHORT_BATCH_HINT: Final = "if the last batch's size is the cause, make the code accept it, or set drop_last"


class Culprit(Enum):
    BUG = auto()
    """Another attempt would fail in the same way, and leaving out data is no remedy."""
    BAD_DATA = auto()
    CHANCE = auto()
    UNDECIDED = auto()
    """The next attempt will tell, so it is made even without progress."""


@dataclass(frozen=True, slots=True)
class Blame:
    culprit: Culprit
    reason: str = ""
    hint: str = ""
    data: QuarantineDecision | None = None
    """The data to leave out, or for a bug, to take back."""
    first_incident: int | None = None
    """The incident in which the error first came. Set if it shows the error's step or batch better than the latest."""


def assign_blame(job: Job, attempt: AttemptRecord, incident: Incident, verdict: Verdict) -> Blame:
    """Return the culprit of the failure that has ended `attempt`. Does not modify the job.

    The first rule that applies decides. Direct evidence comes before patterns, and every sign of a bug comes before
    the skip of a batch, because that changes the training and can hide the bug.

    Outages, broken hardware and the user's `restart.rules` have been dealt with before.
    """
    # The history has an `Occurrence` for each attempt that this error has ended, oldest first.
    history = []
    if verdict.failure is not None:
        history = find_occurrences(job, verdict.failure)

    # A sample or batch is proposed for quarantine once it has ended enough attempts, its *strikes*.
    sample_decision = decide_for_samples(job, incident)
    quarantine = sample_decision or decide_quarantine(job, attempt, verdict)

    # Rule 1: data was left out, and the error came all the same. So it is a bug, and that data is taken back.
    if quarantine is not None and quarantine.data_to_unquarantine:
        return _blame_code_after_skip(job, quarantine, history)

    # Rule 2: an unreadable sample is left out once it has enough strikes. Until then, the job is retried.
    # This comes before rule 4, because two ranks may each have such a sample.
    if sample_decision is not None:
        return Blame(Culprit.BAD_DATA, sample_decision.reason, sample_decision.hint, sample_decision)
    if quarantine is None and awaits_next_strike(job, incident):
        return Blame(Culprit.UNDECIDED)

    # Rule 3: an error that returns in each epoch, or after each save, is a bug, although the job makes progress.
    if recurs_in_each_epoch(history):
        return _blame_place_in_epoch(history)

    # Rule 4: if several ranks had the error on different data, no batch is to blame.
    in_this_step = [occurrence for occurrence in history if occurrence.step == history[-1].step]
    if blame := _judge_several_ranks(job, in_this_step):
        return blame

    # Rule 5: a batch that has failed again is bad data, unless no rank has ever got through a batch.
    if quarantine is not None:
        if blame := _blame_bug_in_first_step(job, in_this_step):
            return blame
        return Blame(Culprit.BAD_DATA, quarantine.reason, quarantine.hint, quarantine)

    # Rule 6: a GPU reports its errors late. One retry synchronizes the suspect steps to find the batch, and a further
    # one shows whether that batch fails again.
    if steps_to_synchronize(job, verdict.failure) or is_newly_located(job, attempt, verdict.failure):
        return Blame(Culprit.UNDECIDED)

    # Rule 7: it is a bug if the script cannot start, its ranks disagree, or the failure repeats without progress.
    if reason := describe_start_error(job, attempt, incident, verdict) or reason_not_to_start_over(job, incident):
        return Blame(Culprit.BUG, reason)
    if _has_repeated_without_progress(job, attempt, incident, verdict):
        return _blame_repeat(history[-2:])

    # Anything else is retried, as often as the restart budgets allow.
    return Blame(Culprit.CHANCE)


def _blame_code_after_skip(job: Job, data: QuarantineDecision, history: list[Occurrence]) -> Blame:
    """Blame a bug (rule 1), and refer to the incident for which the data was left out."""
    blame = Blame(Culprit.BUG, data.reason, data.hint, data)
    for occurrence in history:
        # `poison_attempt` is the attempt after which the data was left out.
        if occurrence.attempt.number == job.spent.poison_attempt:
            return replace(blame, first_incident=occurrence.incident.number)
    return blame


def _blame_place_in_epoch(history: list[Occurrence]) -> Blame:
    """Blame a bug for an error that returns in each epoch or after each save (rule 3)."""
    first = next(occurrence for occurrence in history if occurrence.step)
    distance = history[-1].step - first.step
    reason = f"a bug: the same error came again {distance} steps later"
    if is_at_one_place(first_at_each_step(history)):
        reason += ", at the same place in its epoch"
    else:  # it follows the saves, of which one epoch may have several
        reason += ", so each restart only postpones it"
    return replace(_blame_bug(reason, history[-1:]), first_incident=first.incident.number)


def _judge_several_ranks(job: Job, occurrences: list[Occurrence]) -> Blame | None:
    """Judge an error that several ranks had on different data (rule 4), or return None if there was none.

    Any attempt's evidence counts, because in the others zrun may have ended a rank before it got to the error.
    """
    evidence = next(filter(_is_independent_of_data, occurrences), None)
    if evidence is None or job.spec is None:
        return None

    ranks = format_ranks(failure.rank for failure in evidence.matching_failures)  # all ranks that had this error
    circumstance = "outside a step" if evidence.failure.after_step else "on different data"
    reason = f"a bug: {ranks} had the same error {circumstance}"

    # A passing fault may hit all ranks too, so the error counts as a bug only once it has repeated.
    if len(occurrences) > 1:
        return _blame_bug(f"{reason}, and a retry failed at the same step", occurrences)

    # But a job that has never finished a step has nothing to lose, and fails at once.
    has_asked_for_restarts = asks_for_restarts(job, occurrences[-1].incident.verdict)
    if is_script_exception(evidence) and is_in_first_step(job, evidence.failure) and not has_asked_for_restarts:
        return Blame(Culprit.BUG, f"{reason} in the job's first step, so it is not retried")
    return Blame(Culprit.CHANCE)


def _is_independent_of_data(occurrence: Occurrence) -> bool:
    """Return whether several ranks had this error on different data, and the script's code can be its cause."""
    failure = occurrence.failure
    # A device error counts only if it is known to come from this step's kernels.
    is_located_on_device = failure.code == ErrorCode.DEVICE_ERROR and failure.batch_is_suspect
    may_be_bug = is_script_exception(occurrence) or is_located_on_device
    return may_be_bug and occurrence.step > 0 and occurrence.is_on_different_data


def _blame_bug_in_first_step(job: Job, occurrences: list[Occurrence]) -> Blame | None:
    """Blame a bug if all ranks have failed in the job's first step (rule 5): nothing shows that the code can work."""
    if len(occurrences) < 2:
        return None  # a single failure may be chance

    latest = occurrences[-1]
    failure = latest.failure
    ranks = {other.rank for occurrence in occurrences for other in occurrence.matching_failures}
    is_on_all_ranks = len(ranks) == latest.attempt.world_size
    if not is_on_all_ranks:
        return None  # the code may have worked on another rank's batch
    if not is_in_first_step(job, failure):
        return None  # the code has worked in an earlier step
    # An unreadable sample or an outage explains the failure without a bug.
    if failure.sample is not None or failure.outage:
        return None

    if is_out_of_memory(failure):
        return Blame(Culprit.BUG, f"the job's first step ran out of memory in {len(occurrences)} attempts")
    return Blame(Culprit.BUG, f"probably a bug: the job's first step had the same error in {len(occurrences)} attempts")


def _has_repeated_without_progress(job: Job, attempt: AttemptRecord, incident: Incident, verdict: Verdict) -> bool:
    if made_progress(attempt) or verdict.fault in INFRASTRUCTURE_FAULTS:
        return False

    # Unexplained hangs all look alike, so a second one proves no bug.
    is_inconclusive = may_be_coincidence(verdict.failure) or is_unexplained_hang(attempt, incident)
    # `same_as` is the signature of a failure, and `job.spent` has that of the previous one.
    return verdict.same_as == job.spent.same_as and not is_inconclusive


def _blame_repeat(occurrences: list[Occurrence]) -> Blame:
    """Blame a bug for the same failure in two attempts without progress (rule 7).

    A retry that has resumed just before the error may not know its step. The blame then refers to the earlier incident.
    """
    blame = _blame_bug("deterministic: the same failure twice without progress in between", occurrences)
    if len(occurrences) == 2 and occurrences[1].failure.step is None:
        return replace(blame, first_incident=occurrences[0].incident.number)
    return blame


def _blame_bug(reason: str, occurrences: list[Occurrence]) -> Blame:
    """Blame a bug, and say so if the step had the epoch's short last batch.

    A rank reports a `full_batch_size` only for such a batch. A retry that has resumed just before the batch has seen no
    other size, so any attempt's report counts.
    """
    sizes = [occurrence.full_batch_size for occurrence in occurrences if is_script_exception(occurrence)]
    full_batch_size = next(filter(None, sizes), None)
    if full_batch_size is None:
        return Blame(Culprit.BUG, reason)

    reason += f"; the step has the epoch's short last batch, with fewer than the usual {full_batch_size} samples"
    return Blame(Culprit.BUG, reason, _SHORT_BATCH_HINT)


def made_progress(attempt: AttemptRecord) -> bool:
    """Return whether the attempt got further than every earlier one, or has left a newer checkpoint."""
    return attempt.completed > attempt.best_before or attempt.has_newer_save


def may_be_coincidence(failure: Failure | None) -> bool:
    """Return whether a repeat proves nothing, as with external signals and secondary failures."""
    if failure is None:
        return False

    was_killed_from_outside = failure.kind is FailureKind.SIGNALED and failure.signal in EXTERNAL_SIGNALS
    # An ECHO is an error that only reports a lost peer.
    return was_killed_from_outside or root_cause_weight(failure) is Weight.ECHO
