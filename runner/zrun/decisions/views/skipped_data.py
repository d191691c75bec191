"""Describes the batches that a job skips, and names the sample that the skipped batches of one error have in common."""

from collections import defaultdict

from zrun.core.batches.batch_id import any_batch_at
from zrun.core.diagnosis.failure import Failure
from zrun.decisions.job.recovery.batch_strikes import batch_failure_signature, is_in_framework_step
from zrun.decisions.job.state import Job


def skipped_data_view(job: Job) -> dict[str, str]:
    """Return the description of each entry of the quarantine that has one."""
    descriptions = {entry: text for entry, text in job.skipped_data.items() if entry in job.quarantined}
    for entry, remark in name_shared_samples(job).items():
        descriptions[entry] += f"; {remark}"
    return descriptions


def name_shared_samples(job: Job) -> dict[str, str]:
    """Return a remark for each error whose skipped batches share exactly one sample, by the last of those batches."""
    batches_by_error: defaultdict[str, dict[str, list[object]]] = defaultdict(dict)
    for entry, failure in _find_skipped_failures(job).items():
        indices = failure.data["indices"] if failure.data is not None else []
        batches_by_error[batch_failure_signature(failure)][entry] = indices

    remarks = {}
    for error, batches in batches_by_error.items():
        first, *others = batches.values()
        # An index may be a list, which a set cannot hold.
        shared = {str(index) for index in first}.intersection(*(map(str, indices) for indices in others))
        if others and len(shared) == 1:
            last_entry = list(batches)[-1]
            remarks[last_entry] = f"the batches that were skipped for {error} share only sample {shared.pop()}"
    return remarks


def _find_skipped_failures(job: Job) -> dict[str, Failure]:
    """Return the failure for which each batch or step is skipped."""
    if not job.skipped_data:
        return {}

    failures = {}
    for incident in job.incidents:
        failure = incident.verdict.failure if incident.verdict is not None else None
        if failure is None:
            continue
        entry = any_batch_at(failure.step or 0) if is_in_framework_step(failure) else failure.batch
        if entry in job.skipped_data and entry in job.quarantined:
            failures[entry] = failure  # the last one has led to the skip
    return failures
