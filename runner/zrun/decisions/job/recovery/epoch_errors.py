"""Recognizes a bug that strikes at one place of each epoch.

With epochs of 100 steps, a broken evaluation fails after step 100, and after the resume again after step 200. Each
attempt makes progress, so no budget would end the job.
"""

from itertools import pairwise

from zrun.decisions.job.recovery.error_patterns import STEP_PHASES, Occurrence, first_at_each_step, is_script_exception


def recurs_in_each_epoch(occurrences: list[Occurrence]) -> bool:
    """Return whether the error has come at one place of successive epochs or saves, and no sample explains that."""
    series = first_at_each_step(occurrences)
    # There is no new evidence if all failures were at one step, or if the newest has not come later than all others.
    # So failures at the steps 100, 100, 200 are judged, but not those at 100, 200, 200 or at 200, 100.
    if len(series) < 2 or series[-1] is not occurrences[-1]:
        return False

    earlier, latest = series[-2:]
    if not (is_script_exception(earlier) and is_script_exception(latest)):
        return False  # something other than a bug, such as an outage or a device, explains one of them
    if _may_share_bad_sample(earlier, latest):
        return False
    return is_at_one_place(series) or _follows_each_save(earlier, latest)


def _may_share_bad_sample(earlier: Occurrence, latest: Occurrence) -> bool:
    """Return whether one bad sample could explain both errors.

    Without shuffling, a bad sample returns at the same place too. A stream does not show its samples.
    """
    # The dataset has raised while it was reading a training sample.
    if latest.failure.failed_read is not None and latest.failure.failed_read["is_training"]:
        return True
    # The code is the likelier cause if ranks with different data have failed alike, or if the batch was the epoch's
    # short last one. `full_batch_size` is set only in that case.
    if latest.is_on_different_data or latest.full_batch_size:
        return False

    # A failure's `data` describes the batch on which the rank was training, if any.
    earlier_batch = earlier.failure.data
    latest_batch = latest.failure.data
    if earlier_batch is None or latest_batch is None:
        # There are no two batches to compare. A sample is still suspect if the earlier attempt could not read one, and
        # the latest has failed within a step.
        return earlier.failure.sample is not None and latest.failure.phase in STEP_PHASES
    if not earlier_batch["indices"] or not latest_batch["indices"]:
        return True  # the samples are unknown, so a common one cannot be ruled out
    return any(index in earlier_batch["indices"] for index in latest_batch["indices"])


def is_at_one_place(series: list[Occurrence]) -> bool:
    """Return whether the error has come at the same place of every epoch since it first came.

    With epochs of 100 steps, that holds for failures at 130, 230 and 330. It does not for 130 and 330, or for 130,
    170 and 270: given enough attempts, even a random error hits some place twice.
    """
    if any(_may_have_spared_an_epoch(earlier, later) for earlier, later in pairwise(series)):
        return False

    # Step 230 has the `place` 30. The place is unknown in an epoch that a resume may have cut short.
    epochs = [occurrence.failure.epoch for occurrence in series]
    places = [epoch["place"] for epoch in epochs if epoch is not None and epoch["place"] is not None]
    return len(places) > 1 and len(set(places)) == 1


def _may_have_spared_an_epoch(earlier: Occurrence, later: Occurrence) -> bool:
    """Return whether a whole epoch may have passed without the error, as steps 201 to 300 do between 130 and 330."""
    epoch = later.failure.epoch
    # `since` is the first step of the epoch before the failure's own: 201 for a failure at 330.
    return epoch is None or epoch["since"] > earlier.step + 1


def _follows_each_save(earlier: Occurrence, latest: Occurrence) -> bool:
    """Return whether the resume has jumped over the error, which has then come after as many steps as before.

    That shows the epochs of a script that saves and then evaluates, even if it has no DataLoader.

    For example, attempt 1 starts at 0 and fails at step 100. Attempt 2 resumes from the save of step 100, and fails at
    step 200. The failures are as far apart as the starts, and no step was repeated.
    """
    if _is_within_step(latest):
        return False

    resumed_step = latest.attempt.resumed_step or 0
    steps_between_starts = resumed_step - (earlier.attempt.resumed_step or 0)
    steps_between_failures = latest.step - earlier.step
    is_periodic = steps_between_failures > 1 and steps_between_failures == steps_between_starts
    return is_periodic and resumed_step >= earlier.attempt.highest_completed_step


def _is_within_step(occurrence: Occurrence) -> bool:
    """Return whether the error is known to have come within a step, where no resume can jump over it.

    Random errors within steps 100 and 199 could otherwise look periodic: zrun's state is from step 99, so both the
    starts and the failures are 99 steps apart.
    """
    if occurrence.failure.data is not None:  # the rank was training on a batch
        return True
    attempt = occurrence.attempt
    resumed_from_zrun_state = attempt.resumed_from is not None or attempt.resumed_tier in {"memory", "peer"}
    return resumed_from_zrun_state and occurrence.failure.phase in STEP_PHASES
