"""Fails a job whose scripts have all ended well, but whose trained weights nobody has stored.

There is no restart. It would repeat whatever the script has done after its loop, and most likely fail to save again.
"""

from zrun.core.diagnosis.risks import LAST_SAVE_FAILED
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.running import have_all_finished
from zrun.decisions.job.state import AttemptRecord
from zrun.decisions.job.stop import abort
from zrun.wire.risks import ResumeRisk


def record_report(attempt: AttemptRecord, risk: ResumeRisk) -> None:
    """Record LAST_SAVE_FAILED or FINAL_WEIGHTS_SAVED. Different ranks report them, in any order."""
    if risk.code == LAST_SAVE_FAILED:
        attempt.failed_last_save = attempt.failed_last_save or risk
    else:
        attempt.has_final_weights = True


def fail_if_lost(context: EventContext) -> None:
    """End the job by way of STOPPING, so that its newest snapshot is written if the storage allows that again."""
    attempt = context.job.latest_attempt
    if attempt is not None and attempt.has_lost_result and have_all_finished(context.job):
        attempt.fatal_risk = attempt.failed_last_save
        abort(context, "the last save has failed")
