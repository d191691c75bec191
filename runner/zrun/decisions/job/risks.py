"""Collects a job's resume risks, and ends the job on a fatal one or, under `checkpoint.strict`, on most.

A resume risk is a rank's report that a resume would not, or did not, continue the training exactly.
"""

from msgspec.structs import replace

from zrun.core.diagnosis.risks import (
    ANOTHER_TRAINING,
    CHANGED_SO_FAR,
    CHECKPOINT_DESTROYED,
    DIFFERING_PART,
    EDITED_TRAINING,
    FILES_EDITED,
    FINAL_WEIGHTS_SAVED,
    LAST_SAVE_FAILED,
    LOOP_NOT_CAPTURED,
    NOT_RESUMED,
    ONLY_REPORTED,
    OPTIMIZER_CHANGED,
    OUTSIDE_RANKS,
    PUT_BACK,
    SAVE_KEPT,
    SAVE_NOT_KEPT,
    SPOILING_RESTART,
    TRAINING_REPEATED,
    UNFINISHED_TRAINING,
    WEIGHTS_NOT_RESTORED,
)
from zrun.core.states import ReasonCode
from zrun.decisions.events import ProtectionReported, RiskReported
from zrun.decisions.job import last_save
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.recovery.script_saves import has_resumed_at_unknown_step
from zrun.decisions.job.replaced_saves import record_replaced_save
from zrun.decisions.job.running import AT_UNKNOWN_STEP
from zrun.decisions.job.state import AttemptRecord, Job
from zrun.decisions.job.stop import abort
from zrun.decisions.transitions import ACTIVE_STAGES
from zrun.wire.risks import ResumeRisk, should_add

_FATAL = {
    **dict.fromkeys(SPOILING_RESTART, "the restart would spoil the training"),
    WEIGHTS_NOT_RESTORED: "the resume did not restore the weights",
    ANOTHER_TRAINING: "the settings have changed",
    OPTIMIZER_CHANGED: "the optimizer's settings have changed",
    UNFINISHED_TRAINING: "its training has an unfinished run",
    TRAINING_REPEATED: "the restart would repeat the training",
    EDITED_TRAINING: "the files have been edited for another training",
    FILES_EDITED: "the files have been edited",
}
_OF_NO_RESUME = (
    ANOTHER_TRAINING,
    OPTIMIZER_CHANGED,
    UNFINISHED_TRAINING,
    TRAINING_REPEATED,
    EDITED_TRAINING,
    FILES_EDITED,
)
"""These end the job in the place of a resume, so they are not listed among the risks of its resumes."""


def handle_protection(context: EventContext, event: ProtectionReported) -> None:
    """Record the ranks' report of who saves the attempt's training: zrun, the program, or nobody."""
    if (attempt := context.job.find_attempt(event.attempt)) is not None:
        attempt.protection = event.protection
        # zrun may have refused to resume the script's loop from its state. Once it saves anew, it has a usable state.
        if event.protection.saver == "zrun":
            attempt.state_refused = False
        # The ranks may find out only after some steps, when the job's reason already says where the attempt began.
        job = context.job
        has_begun = job.reason_code is ReasonCode.BEGAN and attempt.number == job.attempt and attempt.first_step == 1
        if has_begun and has_resumed_at_unknown_step(attempt):
            context.set_reason(f"attempt {attempt.number} {AT_UNKNOWN_STEP}")


def _record_changed_files(attempt: AttemptRecord, risk: ResumeRisk) -> None:
    if risk.code == PUT_BACK:
        attempt.changed_files = tuple(known for known in attempt.changed_files if known.code == PUT_BACK)
    if risk.code == PUT_BACK and attempt.fatal_risk is not None:
        attempt.fatal_risk = replace(attempt.fatal_risk, what=f"{attempt.fatal_risk.what}; {risk.what}")
    elif should_add(risk, attempt.changed_files):
        attempt.changed_files += (risk,)


def handle_risk(context: EventContext, event: RiskReported) -> None:
    """Record a risk, and end the job if it is fatal.

    The rank raises ResumeRiskError for a fatal risk too. That alone may not end the job, because the script can catch
    the error, and one that is raised while Python exits does not change the exit status.
    """
    job = context.job
    attempt = context.job.latest_attempt
    if event.risk.code in (PUT_BACK, CHANGED_SO_FAR):
        if (ended := job.find_attempt(event.attempt)) is not None:
            _record_changed_files(ended, event.risk)
        return
    if event.risk.code in (SAVE_KEPT, SAVE_NOT_KEPT):
        record_replaced_save(job, event.risk)
        return
    if event.risk.code in (LAST_SAVE_FAILED, FINAL_WEIGHTS_SAVED):
        if (reporting := job.find_attempt(event.attempt)) is not None:
            last_save.record_report(reporting, event.risk)
        return
    is_of_resume = event.risk.code not in _OF_NO_RESUME and event.risk.code not in SPOILING_RESTART
    if is_of_resume and should_add(event.risk, job.resume_risks):
        job.resume_risks.append(event.risk)

    if attempt is None or attempt.number != event.attempt:
        return  # a late report of an earlier attempt must not end the current one

    record_consequences(job, attempt, event.risk)

    why = _FATAL.get(event.risk.code)
    if context.spec.checkpoint.strict and event.risk.code not in ONLY_REPORTED:
        why = "a resume risk was reported and checkpoint.strict is set"
    # Several ranks may report the risk. Only the first ends the job, and only while the attempt may have processes.
    if why and job.stage in ACTIVE_STAGES and attempt.fatal_risk is None:
        attempt.fatal_risk = event.risk
        abort(context, why)


def record_consequences(job: Job, attempt: AttemptRecord, risk: ResumeRisk) -> None:
    """Record what the risk says about the attempt and the saved work."""
    if risk.code == NOT_RESUMED:
        attempt.ignored_checkpoint = True
    if risk.code == CHECKPOINT_DESTROYED and job.script_save and job.script_save.attempt < attempt.number:
        job.script_save = None
    if risk.code == OUTSIDE_RANKS:
        attempt.has_outside_ranks = True
    if risk.code == LOOP_NOT_CAPTURED:
        attempt.state_refused = True
    # Some risks say that a part of the restored state, such as the optimizer, differs from the save.
    if part := DIFFERING_PART.get(risk.code):
        attempt.resume_checks[part] = False
