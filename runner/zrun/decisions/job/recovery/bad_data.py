"""Records in the job which data is blamed for its failures. job/end.py calls this to apply a restart decision.

Each failure on a batch is a *strike* against it. After enough strikes, the batch is *quarantined*, or left out of later
attempts. If the error comes again without it, the cause is a bug, and the quarantine is *lifted*. batch_quarantine.py
makes these decisions, from the past failures in `job.spent`.
"""

from zrun.core.diagnosis.failure import Failure
from zrun.core.states import FaultClass
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.recovery.batch_quarantine import describe_effect, step_before_lifted, step_to_pass
from zrun.decisions.job.recovery.batch_strikes import batch_failure_signature, failed_in_step, strike_key
from zrun.decisions.job.recovery.outages import may_blame_data
from zrun.decisions.job.state import AttemptRecord, Incident


def count_batch_failure(context: EventContext, attempt: AttemptRecord, incident: Incident) -> None:
    """Count a strike against the batch on which the attempt has failed, if that batch can be the cause."""
    failure = incident.verdict.failure if incident.verdict is not None else None
    if failure is None:
        return
    if incident.fault in {FaultClass.HARDWARE, FaultClass.REFUSAL}:
        return  # a broken GPU, or a resume that zrun has refused, says nothing about the data

    # Nor does an outage of the storage, or an error in an evaluation or a save.
    if may_blame_data(incident, failure) and failed_in_step(context.job, attempt, failure):
        key = strike_key(failure)
        strikes = context.job.spent.batch_strikes
        strikes[key] = strikes.get(key, 0) + 1


def quarantine_data(
    context: EventContext, attempt: AttemptRecord, incident: Incident, entries: tuple[str, ...]
) -> None:
    """Leave these batches or samples out of later attempts, and classify the fault as POISON, which means bad data."""
    job = context.job
    assert incident.verdict is not None
    failure = incident.verdict.failure
    assert failure is not None

    # Any fault becomes poison, except an OOM, whose batch is only too large.
    if incident.fault is not FaultClass.OOM:
        incident.fault = FaultClass.POISON
    job.quarantined += entries
    # The skip has not helped if an error with this signature comes again before this step is completed.
    job.spent.poison_frame = batch_failure_signature(failure)
    job.spent.poison_step = step_to_pass(job, failure, entries)
    job.spent.poison_attempt = attempt.number

    for entry in entries:
        if description := _describe_skip(entry, failure):
            job.skipped_data[entry] = description
        context.record("quarantined", batch=entry, rank=incident.verdict.rank)


def quarantine_suspect_data(context: EventContext) -> None:
    """Leave out the data that has just failed the job, if the resume's `data.max_quarantined` allows that.

    The evidence cannot always be gathered again: an attempt that resumes just before a sample has read no other one.
    """
    job = context.job
    attempt = job.latest_attempt
    if attempt is None or attempt.incident is None:
        return
    incident = job.incidents[attempt.incident - 1]
    entries = tuple(entry for entry in incident.suspect_data if entry not in job.quarantined)
    if entries and len(job.quarantined) + len(entries) <= context.spec.data.max_quarantined:
        quarantine_data(context, attempt, incident, entries)
        context.update_incident(incident)


def _describe_skip(entry: str, failure: Failure) -> str:
    """Name the samples of a step or batch that is left out, if they are known."""
    cause = f"in which rank {failure.rank} {describe_effect(failure)}"
    if failure.step_data is not None:  # Trainer or Lightning, which skips a whole step
        return f"step {failure.step}, {cause} on {failure.step_data}"
    if failure.data is not None and entry == failure.batch:
        return f"batch {entry} at step {failure.step}, {cause} on {failure.data['samples']}"
    return ""


def lift_quarantine(context: EventContext, batches: tuple[str, ...]) -> None:
    """Take back batches that were left out as bad data, because the error has come again without them."""
    job = context.job
    # If a framework has skipped step 50 in vain, the resume goes back to step 49, so that it trains on that data.
    job.step_before_lifted = step_before_lifted(batches)
    for batch in batches:
        job.quarantined.remove(batch)
        job.quarantine_lifted.append(batch)
        context.record("quarantine-lifted", batch=batch)


def clear_data_of_blame(context: EventContext, first: Incident) -> None:
    """Reclassify the incidents of an error that was taken for bad data, and has turned out to be a bug."""
    for incident in context.job.incidents[first.number - 1 :]:
        verdict = incident.verdict
        if incident.fault is not FaultClass.POISON:
            continue
        if verdict and first.verdict and verdict.same_as == first.verdict.same_as:  # the errors have one signature
            # The verdict still has the class from before the data was blamed.
            incident.fault = verdict.fault
            context.update_incident(incident)
