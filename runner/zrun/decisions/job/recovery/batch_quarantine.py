"""Decides whether to quarantine a batch that keeps failing on the same rank before the optimizer step.

To *quarantine* a batch is to skip it in all later attempts. Each attempt that the batch ends is a *strike* against it,
and `data.quarantine_after` strikes are needed. If the next batch then fails in the same way, the cause is the code, and
the quarantine is *lifted*. blame.py calls `decide_quarantine`, and bad_data.py applies the result.

`job.spent` is the record of earlier failures. Its `poison_` fields describe the latest quarantine.
"""

from dataclasses import dataclass
from typing import Final

from zrun.core.batches.bad_samples import samples_among
from zrun.core.batches.batch_id import any_batch_at, is_ordinal_id, ordinal_of
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.decisions.job.recovery.batch_strikes import (
    batch_failure_signature,
    count_strikes,
    failed_in_step,
    is_in_framework_step,
)
from zrun.decisions.job.state import AttemptRecord, Job
from zrun.decisions.root_cause.classify import Weight, is_out_of_memory, root_cause_weight
from zrun.decisions.root_cause.verdict import Verdict
from zrun.spec.job import USUAL_MAX_QUARANTINED, Data

LIMIT_HINT: Final = "repair the data, or raise data.max_quarantined"
_BAD_LOSS_HINT: Final = "fix the cause, or change `stop` to `skip` in data.on_bad_loss to leave out such batches"


@dataclass(frozen=True, slots=True)
class QuarantineDecision:
    """The batches or samples to leave out from now on, or to use again.

    The job restarts only if there is `data_to_quarantine`. Any other decision fails it, with `reason`.
    """

    reason: str
    data_to_quarantine: tuple[str, ...] = ()
    data_to_unquarantine: tuple[str, ...] = ()
    hint: str = ""
    """What the user can do if the decision ends the job."""
    suspect_data: tuple[str, ...] = ()
    """What zrun would have left out, had the job set `data.max_quarantined`."""


def decide_quarantine(job: Job, attempt: AttemptRecord, verdict: Verdict) -> QuarantineDecision | None:
    """Return the quarantine decision, or None if no batch is implicated. Does not modify the job.

    For a Session with `quarantine_after: 2`, and the same error on the same rank each time:

        Attempt    Fails on              Result
        1          batch A in step 41    None: one strike is too few
        2          batch A in step 41    quarantine A
        3          batch B in step 41    lift the quarantine of A: the skip has not helped
        or 3       batch C in step 90    None: step 41 has completed, so this is the first strike against C
    """
    failure = verdict.failure
    spec = job.spec
    bad_loss = failure is not None and failure.code == ErrorCode.BAD_LOSS

    # Two cases end the job without a count of strikes: the user wants that for a bad loss, or the skip itself fails.
    if bad_loss and spec is not None and spec.data.on_bad_loss == "stop":
        return QuarantineDecision("data.on_bad_loss is stop", hint=_BAD_LOSS_HINT)
    if failure is not None and _fails_while_skipping(job, failure, verdict):
        return _lift_step(job, failure.step or 0, "the script also fails if the step is skipped")

    # An error in the set-up, an evaluation or a save, or after the update, is not blamed on a batch.
    if failure is None or spec is None or not failed_in_step(job, attempt, failure):
        return None

    if is_in_framework_step(failure):
        if verdict.paths:  # the ranks have run different code, which skipping would only hide
            return None
        return _decide_for_step(job, attempt, failure, spec.data)
    return _decide_for_batch(job, attempt, failure, spec.data, bad_loss=bad_loss)


def _decide_for_batch(
    job: Job, attempt: AttemptRecord, failure: Failure, data: Data, *, bad_loss: bool
) -> QuarantineDecision | None:
    """Decide for a failure on a Session's batch. If that is skipped, the same step takes the next batch."""
    if failure.batch in job.quarantined:
        return None  # it is skipped already, so there is nothing to add

    # `poison_frame` is the signature of the error that led to the latest quarantine, as in "ValueError at data.py:10".
    has_error_of_skipped_batch = job.spent.poison_frame == batch_failure_signature(failure)
    if has_error_of_skipped_batch and not _passed_quarantined_step(job, failure):
        reason = (
            f"{_name_cause(failure)}: the next batch failed in the same way ({batch_failure_signature(failure)}), "
            "so no batch stays skipped"
        )
        return QuarantineDecision(reason, data_to_unquarantine=tuple(job.quarantined))

    strikes_needed = data.quarantine_after
    strikes = count_strikes(job, attempt, failure)
    # A batch with a bad loss needs no repeat. Otherwise, `quarantine_after: 0` turns the quarantine off.
    if not bad_loss and (strikes_needed == 0 or strikes < strikes_needed):
        return None

    evidence = f"batch {failure.batch} ended {strikes} attempts on rank {failure.rank}"
    if bad_loss:
        evidence = f"batch {failure.batch} gave a bad loss (data.on_bad_loss)"
    return _add_within_limit(job, data, failure, str(failure.batch), evidence)


def _passed_quarantined_step(job: Job, failure: Failure) -> bool:
    """Return whether the quarantined batch's step has since completed with another batch.

    Skipping a batch does not change the step number. A failure in a later step proves completion, as does any later
    attempt that is known to have reached the step.
    """
    step = job.spent.poison_step
    last_attempt_before_skip = job.spent.poison_attempt
    if (failure.step or 0) > step:
        return True
    return any(attempt.number > last_attempt_before_skip and attempt.completed >= step for attempt in job.attempts)


def _decide_for_step(job: Job, attempt: AttemptRecord, failure: Failure, data: Data) -> QuarantineDecision | None:
    """Decide for an exception in the forward or backward pass of Trainer or Lightning.

    These skip a whole step: it counts, and the next one begins. The entry for step 1840 is `any_batch_at(1840)`, which
    is "s001840".
    """
    step = failure.step or 0
    if not data.quarantine_after or data.forbids_quarantine:
        return None  # a 0 in either field turns the quarantine off
    if any_batch_at(step) in job.quarantined:
        return None  # it is skipped already

    strikes = count_strikes(job, attempt, failure)
    is_repeated = strikes >= data.quarantine_after
    # The step just before was skipped, and this step keeps failing or has the same error, so the skip has not helped.
    if any_batch_at(step - 1) in job.quarantined and (
        is_repeated or job.spent.poison_frame == batch_failure_signature(failure)
    ):
        cause = f"{_name_cause(failure)}: step {step} failed too, after step {step - 1} was skipped"
        return _lift_step(job, step - 1, cause)
    if not is_repeated:
        return None
    evidence = f"step {step} {describe_effect(failure)} in {strikes} attempts"
    return _add_within_limit(job, data, failure, any_batch_at(step), evidence)


def _add_within_limit(job: Job, data: Data, failure: Failure, entry: str, evidence: str) -> QuarantineDecision:
    """Quarantine `entry`, or fail the job if it allows no further batch to be skipped."""
    if data.has_limit:
        limit = data.max_quarantined
    elif failure.code == ErrorCode.BAD_LOSS:  # the job has asked for this with `on_bad_loss: skip`
        limit = USUAL_MAX_QUARANTINED
    else:
        return stop_and_ask(job, (entry,), evidence)

    if len(job.quarantined) >= limit:
        reason = f"{evidence}, but {len(job.quarantined)} batches are skipped already (data.max_quarantined)"
        return QuarantineDecision(reason, hint=LIMIT_HINT)
    return QuarantineDecision(f"{evidence}: it is skipped from now on", (entry,))


def stop_and_ask(job: Job, entries: tuple[str, ...], evidence: str) -> QuarantineDecision:
    """Fail a job that has set no limit, and give the command that continues it without `entries`."""
    # The limit leaves room, because a sample that spoils a batch or a step does so again in each epoch.
    limit = max(USUAL_MAX_QUARANTINED, len(job.quarantined) + len(entries))
    hint = f"if the data is at fault, run `zrun resume --set data.max_quarantined={limit} {job.job}` to leave it out"
    return QuarantineDecision(f"{evidence}, and zrun leaves out no data unasked", hint=hint, suspect_data=entries)


def _name_cause(failure: Failure) -> str:
    if is_out_of_memory(failure):
        return "not just one batch needs too much memory"
    return "the cause is a bug, not the data"


def describe_effect(failure: Failure) -> str:
    if is_out_of_memory(failure):
        return "ran out of memory"
    return "had a device error" if failure.code == ErrorCode.DEVICE_ERROR else "raised"


def _fails_while_skipping(job: Job, failure: Failure, verdict: Verdict) -> bool:
    """Return whether a skipped step has raised twice, as in a callback that needs its gradients."""
    is_skipped = any_batch_at(failure.step or 0) in job.quarantined
    is_in_step = failure.kind is FailureKind.RAISED and failure.phase in {"step", "first_step"}
    # An ECHO is an error that only reports a lost peer.
    is_own_error = failure.failed_read is None and root_cause_weight(failure) is not Weight.ECHO
    # `same_as` is a failure's signature, and `job.spent` has that of the previous failure.
    return is_skipped and is_in_step and is_own_error and verdict.same_as == job.spent.same_as


def _lift_step(job: Job, step: int, cause: str) -> QuarantineDecision:
    """Take one step out of the quarantine. Earlier ones stay, because the training has gone on without them."""
    if _resume_repeats(job, step):
        effect = f"a resume repeats step {step}"
    else:
        effect = f"only a resume from an earlier step repeats step {step}"
    return QuarantineDecision(f"{cause}; the skip is undone, and {effect}", data_to_unquarantine=(any_batch_at(step),))


def _resume_repeats(job: Job, skipped_step: int) -> bool:
    """Return whether an ordinary resume begins before the skipped step, and so takes it after all."""
    step_before = skipped_step - 1
    # If step 41 was skipped, it is repeated if nothing was saved after step 40, or if there is a checkpoint of 40.
    if not has_saved_after(job, step_before) or has_checkpoint_of(job, step_before):
        return True
    # A snapshot will do too if it is written to disk when the job ends (job/persist.py).
    is_in_memory = any(node.snapshot is not None and node.snapshot.step == step_before for node in job.nodes.values())
    return is_in_memory and not has_checkpoint_of(job, skipped_step)


def has_checkpoint_of(job: Job, step: int) -> bool:
    return any(saved.step == step for saved in job.checkpoints)


def has_saved_after(job: Job, step: int) -> bool:
    by_script = job.script_save is not None and job.script_save.save.step > step
    return by_script or any(saved.step > step for saved in job.checkpoints)


def step_before_lifted(lifted: tuple[str, ...]) -> int | None:
    """Return the step that a resume goes back to, because later states count a step that was skipped in vain.

    None means the newest state: no framework's step has been lifted.
    """
    # `is_ordinal_id` recognizes the name of a framework's step, such as s001840, and `ordinal_of` returns its number.
    if not lifted or not is_ordinal_id(lifted[-1]):
        return None
    return ordinal_of(lifted[-1]) - 1


def step_to_pass(job: Job, failure: Failure, entries: tuple[str, ...]) -> int:
    """Return the step whose completion confirms a quarantine."""
    # Single samples can be quarantined too. A loader may read those ahead, so the failure's step need not be theirs.
    if samples_among(entries):
        return job.best_step + 1
    step = failure.step or 0
    return step + 1 if is_ordinal_id(entries[0]) else step  # a framework counts the step that it skips
