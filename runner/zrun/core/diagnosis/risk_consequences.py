"""Words a resume risk so that it begins with its consequence. A rank reports only the code and what it has found."""

from collections.abc import Iterable
from typing import Final

_INEXACT: Final = "a resume may not be exact"
_OTHER_LOSS: Final = "the training has taken another course since the resume"
CONSEQUENCES: Final = {
    # The job has ended, or its result is in doubt.
    "weights-not-restored": "the resume did not restore the trained weights",
    "weights-differ": "the resume did not restore the trained weights",
    "replicas-diverged": "the ranks no longer train the same model",
    "data-differs-across-ranks": "the training loses or repeats samples",
    "another-training": "the command cannot continue its earlier run",
    "optimizer-changed": "the resume would ignore the new optimizer settings",
    "unfinished-training": "a new run could overwrite an unfinished one",
    "training-reset": "a restart would spoil the training",
    "optimizer-reset": "a restart would spoil the training",
    "module-lost": "a restart would spoil the training",
    "loss-jumped": "a restart would spoil the training",
    "best-score-reset": "a restart would replace the best model",
    "training-state-lost": "a restart would spoil the training",
    "training-repeated": "a restart would repeat the training",
    "files-edited": "a restart would run other code or settings",
    "edited-training": "the restart would run another training",
    # Saved work is lost.
    "checkpoint-destroyed": "the saved progress is lost",
    "checkpoint-not-resumed": "the saved progress was not used",
    "checkpoint-not-newest": "the newest saved progress was not used",
    "checkpoint-not-preserved": "an earlier checkpoint may be lost",
    "files-not-put-back": "a restart has left files changed",
    # A resume has changed the training.
    "model-state-not-restored": "a resume loses part of the model's state",
    "optimizer-differs": "the resume did not restore the optimizer",
    "learning-rate-differs": "the resume has changed the learning rate",
    "batch-differs": "the resume may repeat or omit data",
    "loss-differs": _OTHER_LOSS,
    "backward-loss-differs": _OTHER_LOSS,
    "run-state-replaced": "the script's set-up may have used another step's values",
    "counter-not-restored": "the resume has reset a variable of the script",
    "code-changed": "a resume may train with other code or settings",
    "generators-differ": "the resume has changed the random numbers",
    # A resume would change it.
    "model-changed": "a resume may fail",
    "outside-ranks": "a restart would not include all ranks",
    "loop-not-captured": "only the script's own checkpoints protect this loop",
    "optimizer-not-saved": "a resume would reset an optimizer",
    "scheduler-not-saved": "a resume would reset a schedule",
    "variable-not-saved": "a resume would lose part of the training",
    "state-unsavable": "part of the state cannot be saved",
    "state-not-saved": "a resume would lose part of the state",
    "inexact-resume": _INEXACT,
}
"""By the risk's code, the gravest first."""


def consequence_of(code: str) -> str:
    return CONSEQUENCES.get(code, _INEXACT)  # a rank of a newer release may report other codes


def list_consequences(codes: Iterable[str]) -> list[str]:
    """Return each consequence of these risks once, the gravest first."""
    consequences = set(map(consequence_of, codes))
    return [consequence for consequence in dict.fromkeys(CONSEQUENCES.values()) if consequence in consequences]


def describe_risk(code: str, what: str) -> str:
    return f"{consequence_of(code)}; resume risk [{code}]: {what}"
