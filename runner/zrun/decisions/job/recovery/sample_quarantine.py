"""Decides whether to quarantine samples of a script's own training set. The ranks then read others in their place.

Each attempt in which reading a sample raises, on any rank, is a *strike* against that sample. After
`data.quarantine_after` strikes it is *quarantined*: later attempts read a *substitute* instead. If the substitute
raises too before the job has got any further, the sample was not the cause, and its quarantine is *lifted*. So with two
strikes, an error that hits every sample ends the job in the third attempt.

A `FailedRead` names the dataset (`source`) and the sample's `index`. Its `spare` is another sample that the same
process has read without an error, or None if there is no such sample. The substitute is normally a good sample of the
same batch. The spare serves as the substitute only in a batch that has none.
"""

from dataclasses import dataclass
from typing import Final

from zrun.core.batches.bad_samples import BadSample, FailedRead, samples_among
from zrun.core.states import FaultClass
from zrun.core.strings.formatting import format_list
from zrun.decisions.job.recovery.batch_quarantine import LIMIT_HINT, QuarantineDecision, stop_and_ask
from zrun.decisions.job.recovery.batch_strikes import batch_failure_signature
from zrun.decisions.job.recovery.outages import may_blame_data
from zrun.decisions.job.state import Incident, Job

_MAX_NAMED: Final = 3
_BUGS: Final = frozenset({"ImportError", "ModuleNotFoundError", "NameError", "SyntaxError"})
"""These exceptions come from the code, never from a bad sample."""


@dataclass(frozen=True, slots=True)
class _Suspect:
    sample: BadSample
    strikes: int


def decide_for_samples(job: Job, incident: Incident) -> QuarantineDecision | None:
    """Return the quarantine decision, or None if no sample is implicated yet. Does not modify the job.

    Only a new quarantine restarts the job. Lifting one fails the job, and so does exceeding `data.max_quarantined`.
    """
    if job.spec is None:
        return None
    if lifted := _find_disproved(job, incident):
        labels = format_list([sample.label for sample in lifted], _MAX_NAMED)
        reason = f"the cause is not single samples: reading failed again with a substitute for {labels}"
        return QuarantineDecision(f"{reason}; the replacement is undone", data_to_unquarantine=tuple(map(str, lifted)))

    data = job.spec.data
    guilty = [suspect for suspect in _find_suspects(job, incident) if suspect.strikes >= data.quarantine_after]
    if not guilty:
        return None

    strikes = min(suspect.strikes for suspect in guilty)
    labels = format_list([suspect.sample.label for suspect in guilty], _MAX_NAMED)
    cause = f"{labels} raised in {strikes} attempts"
    entries = tuple(str(suspect.sample) for suspect in guilty)
    if not data.has_limit:
        return stop_and_ask(job, entries, cause)
    if len(job.quarantined) + len(guilty) > data.max_quarantined:
        reason = f"{cause}, but data.max_quarantined allows only {data.max_quarantined} bad samples"
        return QuarantineDecision(reason, hint=LIMIT_HINT)
    return QuarantineDecision(f"{cause}: restarting with a substitute", data_to_quarantine=entries)


def awaits_next_strike(job: Job, incident: Incident) -> bool:
    """Return whether to retry the job, so that a sample that has raised can collect its next strike.

    An error that repeats normally counts as a bug, but two bad samples raise the same error too. So the job is retried
    if other samples were readable, which shows that the dataset is not broken as a whole. Without that evidence, it is
    retried only if a single sample has raised, and with another error than the previous failure's.
    """
    suspects = _find_suspects(job, incident)
    # `same_as` is a failure's exception, line and message. `job.spent` has those of the previous failure.
    is_new_error = incident.verdict is not None and incident.verdict.same_as != job.spent.same_as
    others_were_read = any(suspect.sample.spare is not None for suspect in suspects)
    return others_were_read or (is_new_error and len(suspects) == 1)


def _failed_reads(incident: Incident) -> list[FailedRead]:
    """Return the reads that failed on any rank, if one of them is the incident's root cause."""
    cause = incident.verdict.failure if incident.verdict is not None else None
    if cause is None or cause.failed_read is None or cause.exception in _BUGS:
        return []
    if incident.fault not in {FaultClass.CRASH, FaultClass.POISON, FaultClass.OUTAGE}:
        return []  # memory, a disk or the hardware explains it
    failures = (failure for failure in incident.failures if may_blame_data(incident, failure))
    return [failure.failed_read for failure in failures if failure.failed_read is not None]


def _find_suspects(job: Job, incident: Incident) -> list[_Suspect]:
    """Return the training samples that raised in this incident, with the evidence of all attempts of this launch.

    Earlier attempts are needed, because one that resumes just before the sample has no spare, and cannot tell yet
    whether the dataset is used for training.
    """
    if job.spec is None or not job.spec.data.quarantine_after or job.spec.data.forbids_quarantine:
        return []  # a 0 in either field turns the quarantine off

    quarantined = {(sample.source, sample.index) for sample in samples_among(job.quarantined)}
    failed_samples = {(read["source"], read["index"]) for read in _failed_reads(incident)} - quarantined
    if not failed_samples:
        return []

    # For each (source, index), the (attempt, read) of every failure since the user's latest launch or resume.
    history: dict[tuple[str, int], list[tuple[int, FailedRead]]] = {key: [] for key in sorted(failed_samples)}
    for earlier in job.incidents:
        if earlier.attempt <= job.launched_after:
            continue
        for read in _failed_reads(earlier):
            if (key := (read["source"], read["index"])) in history:
                history[key].append((earlier.attempt, read))

    suspects = []
    for (source, index), reads in history.items():
        if any(read["is_training"] for _, read in reads):  # samples of an evaluation are never replaced
            spare = next((read["spare"] for _, read in reads if read["spare"] is not None), None)
            suspects.append(_Suspect(BadSample(source, index, spare), len({attempt for attempt, _ in reads})))
    return suspects


def _find_disproved(job: Job, incident: Incident) -> list[BadSample]:
    """Return the latest quarantined samples if replacing them has not helped, and else nothing.

    It has not helped if the same error has returned and no sample was readable at all, or if a substitute has raised.
    """
    spent = job.spent
    cause = incident.verdict.failure if incident.verdict is not None else None
    reads = _failed_reads(incident)
    if cause is None or not reads:
        return []

    # The `poison_*` fields describe the failure that led to the latest quarantine.
    if not spent.poison_attempt:  # nothing has been quarantined
        return []
    if job.best_step >= spent.poison_step:  # the job has got past that failure, so the quarantine has helped
        return []

    # Unlike `same_as`, this signature leaves out the message, which may name another file for each sample.
    is_same_error = spent.poison_frame == batch_failure_signature(cause)
    nothing_is_readable = is_same_error and all(read["spare"] is None for read in reads)
    is_disproved = nothing_is_readable or any(read["is_substitute"] for read in reads)
    if not is_disproved:
        return []

    # The latest quarantine consists of the entries that the attempt before it did not have yet.
    older_entries = next(
        (attempt.quarantined for attempt in job.attempts if attempt.number == spent.poison_attempt), ()
    )
    return samples_among(entry for entry in job.quarantined if entry not in older_entries)
