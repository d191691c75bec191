"""The codes and messages of *resume risks*: signs that a resumed job may differ from an uninterrupted one.

A rank reports each risk under a code, such as the constants here. Most risks only cause a warning, unless the job sets
`checkpoint.strict`.
"""

from collections.abc import Mapping
from typing import Final

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import ZrunError

WEIGHTS_NOT_RESTORED: Final = "weights-not-restored"
"""Always ends the job: zrun started a resume, and the weights are not those that were trained."""
ANOTHER_TRAINING: Final = "another-training"
"""Always ends the job: a command has continued a run by itself, and the framework's settings have changed."""
UNFINISHED_TRAINING: Final = "unfinished-training"
"""Always ends the job: a job file's new run has begun a training that an earlier run has not finished."""
OPTIMIZER_CHANGED: Final = "optimizer-changed"
"""Always ends the job: the user has resumed a framework with optimizer settings that would have no effect."""
TRAINING_REPEATED: Final = "training-repeated"
"""Always ends the job: a restart starts over, although the script had saved its weights just before its own error."""
EDITED_TRAINING: Final = "edited-training"
"""Always ends the job: after a requeue, zrun would continue the training with edited files."""
FILES_EDITED: Final = "files-edited"
"""Always ends the job: an automatic restart would run edited or deleted files. None of the script has run."""
TRAINING_RESET: Final = "training-reset"
"""Always ends the job: an automatic restart has read a checkpoint, but has the weights or rates of the first steps."""
OPTIMIZER_RESET: Final = "optimizer-reset"
"""Always ends the job: zrun has filled in the resume option, and the script has loaded the weights alone."""
MODULE_LOST: Final = "module-lost"
"""Always ends the job: a restart under Trainer or Lightning lacks a changing module or average in a variable."""
LOSS_JUMPED: Final = "loss-jumped"
"""Always ends the job: an automatic restart has the saved weights, but a far higher loss in its first steps."""
BEST_SCORE_RESET: Final = "best-score-reset"
"""Always ends the job: a Session's restart has forgotten its best score, and is about to replace the best save."""
STATE_LOST: Final = "training-state-lost"
"""Always ends the job: a resume that nobody has asked for would lose an object that was not passed to Session."""
SPOILING_RESTART: Final = frozenset(
    {TRAINING_RESET, OPTIMIZER_RESET, MODULE_LOST, LOSS_JUMPED, BEST_SCORE_RESET, STATE_LOST}
)
"""The verdict gives these as the reason why the job has not recovered from the fault before them."""
DAMAGING_RESTART: Final = frozenset({TRAINING_REPEATED, EDITED_TRAINING}) | SPOILING_RESTART
"""When zrun ends a restart for one of these, it puts back the files that the restart has replaced or deleted."""
PUT_BACK: Final = "files-put-back"
"""Names the files that an agent has then put back. It is no risk of its own, but extends the one that ends the job."""
CHANGED_SO_FAR: Final = "files-changed-so-far"
"""Names the files that a restart after a late error has changed. It becomes NOT_PUT_BACK if the job ends there."""
NOT_PUT_BACK: Final = "files-not-put-back"
"""The job has ended in such a restart, and some files are not as they were before it."""
SAVE_KEPT: Final = "earlier-save-kept"
"""No risk, but news for the verdict: a resumed script has replaced another save. The hint is where it is now."""
SAVE_NOT_KEPT: Final = "earlier-save-not-kept"
"""Likewise: zrun could not keep such a save, or has deleted the file or folder that the hint names."""
LAST_SAVE_FAILED: Final = "last-save-failed"
"""Fails the job once its scripts have ended: a Session could not save the state after its last step."""
FINAL_WEIGHTS_SAVED: Final = "final-weights-saved"
"""No risk of its own, but lifts LAST_SAVE_FAILED: the weights were saved after the last step in another way."""
WEIGHTS_DIFFER: Final = "weights-differ"
"""The script has resumed by itself, and trains on with other weights than it had trained."""
NOT_RESUMED: Final = "checkpoint-not-resumed"
"""A restart trains without the checkpoint that it should have continued from."""
OLDER_CHECKPOINT: Final = "checkpoint-not-newest"
"""A restarted script has loaded an older checkpoint than its newest complete one."""
CHECKPOINT_DESTROYED: Final = "checkpoint-destroyed"
"""A fault has cut off a save that was overwriting the script's only checkpoint."""
OUTSIDE_RANKS: Final = "outside-ranks"
"""The script's process group has ranks that belong to no node of this job, so a restart would not include them."""
LOOP_NOT_CAPTURED: Final = "loop-not-captured"
"""`checkpoint.capture_loop` is set, but zrun could not resume this loop exactly, and leaves that to the script."""
SESSION_ADVICE: Final = "Or let zrun save the training with a Session, and try that with `zrun drill`."
OPTIMIZER_DIFFERS: Final = "optimizer-differs"
LEARNING_RATE_DIFFERS: Final = "learning-rate-differs"
BATCH_DIFFERS: Final = "batch-differs"
TRAINING_FAULTS: Final = frozenset({"replicas-diverged", "data-differs-across-ranks"})
"""These say that the training itself is wrong, whether or not it ever resumes."""
_NOT_IN_SESSION: Final = frozenset({"variable-not-saved", "counter-not-restored", "backward-loss-differs"})
"""These are inferred from what a script has not given to its Session."""
ONLY_REPORTED: Final = _NOT_IN_SESSION | {OUTSIDE_RANKS, NOT_PUT_BACK}
"""These end no job, even a strict one."""
_PARTS: Final = ("weights", "optimizer", "data")
NEWEST: Final = "newest"
"""A key among a resume's checks. It is present, and False, only if the script has passed over its newest save."""
DIFFERING_PART: Final = {
    OLDER_CHECKPOINT: NEWEST,
    **dict.fromkeys(
        (OPTIMIZER_DIFFERS, LEARNING_RATE_DIFFERS, "optimizer-not-saved", "scheduler-not-saved"), "optimizer"
    ),
    **dict.fromkeys(("inexact-resume", "loss-differs", "state-not-saved", "model-state-not-restored"), "state"),
    **dict.fromkeys(_NOT_IN_SESSION, "state"),
    "generators-differ": "state",
    BATCH_DIFFERS: "data",
}
"""For a risk's code, the part that differs from the save. `state` stands for all that zrun does not compare."""


def describe_checks(checks: Mapping[str, bool | None], *, after_clean_stop: bool = False) -> str:
    """Return what follows "resumed at step N", such as ", verified" or ", weights verified; ...".

    `checks` maps each of _PARTS to True if it agrees with the save, and to False if it differs. None or no entry means
    that it was not checked. The key "state" is present only if some other state is known to be lost.

    The data is checked by repeating a step. `after_clean_stop` means that a stop or a preemption has saved the very
    last step, so that none is repeated.
    """
    if checks.get("weights") is False:
        return ", with different weights"
    if checks.get(NEWEST) is False:  # the agreement with an outdated save would only reassure
        return ", not from its newest save"

    verified = [part for part in _PARTS if checks.get(part) is True]
    different = [part for part in _PARTS if checks.get(part) is False]
    unchecked = [part for part in _PARTS if checks.get(part) is None]
    lost_state = "state" in checks
    if len(verified) == len(_PARTS):
        return ", not exact" if lost_state else ", verified"
    if len(unchecked) == len(_PARTS):
        return ", not exact" if lost_state else ""

    outcomes = {"verified": verified, "not as before": different, "not checked": unchecked}
    summary = "; ".join(f"{' and '.join(parts)} {outcome}" for outcome, parts in outcomes.items() if parts)
    if after_clean_stop and "data" in unchecked:
        qualifier = "" if len(unchecked) == 1 else "the latter "
        summary += f", {qualifier}as no step is repeated"
    return f", not exact ({summary})" if lost_state else f", {summary}"


class ResumeRiskError(ZrunError):
    """A resume risk was found that ends the job, as any does under `checkpoint.strict`."""

    code = ErrorCode.RESUME_RISK
