"""What a check or the audit can find, and the remedies. docs/reference/resume-checks.md lists the risks for users."""

import time
from collections.abc import Iterable
from contextlib import suppress
from enum import Enum
from typing import Final, NamedTuple, NoReturn

from zrun.core import env
from zrun.core.compat import StrEnum
from zrun.core.diagnosis.risks import SESSION_ADVICE, WEIGHTS_NOT_RESTORED, ResumeRiskError
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag
from zrun.core.strings.commands import quote_command
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import StepSource, training_of


class Risk(StrEnum):
    STATE_NOT_SAVED = "state-not-saved"
    STATE_UNSAVABLE = "state-unsavable"
    MODEL_CHANGED = "model-changed"
    OPTIMIZER_NOT_SAVED = "optimizer-not-saved"
    SCHEDULER_NOT_SAVED = "scheduler-not-saved"
    INEXACT_RESUME = "inexact-resume"
    RANKS_DIFFER = "data-differs-across-ranks"
    CODE_CHANGED = "code-changed"
    BATCH_DIFFERS = "batch-differs"
    LOSS_DIFFERS = "loss-differs"
    GENERATORS_DIFFER = "generators-differ"
    LEARNING_RATE_DIFFERS = "learning-rate-differs"
    OPTIMIZER_DIFFERS = "optimizer-differs"
    WEIGHTS_DIFFER = "weights-differ"
    VARIABLE_NOT_SAVED = "variable-not-saved"
    COUNTER_NOT_RESTORED = "counter-not-restored"
    BACKWARD_LOSS_DIFFERS = "backward-loss-differs"


_OF_OWN_RESUME: Final = (
    Risk.BATCH_DIFFERS,
    Risk.GENERATORS_DIFFER,
    Risk.LOSS_DIFFERS,
    Risk.LEARNING_RATE_DIFFERS,
    Risk.OPTIMIZER_DIFFERS,
    Risk.WEIGHTS_DIFFER,
)
"""What a script can get wrong when it loads its own checkpoint. A resume from zrun's state restores all of these."""
_KILLED_WITHIN_S: Final = 60.0
_LOSS_HINT: Final = "something that affects the loss was not restored: pass it to Session or keep it in run.state"
_HINTS: Final = {
    Risk.STATE_NOT_SAVED: (
        "keep it in a buffer, or in the state_dict() and load_state_dict() of an object passed to Session; "
        "if it does not carry over between steps, exempt it with --set checkpoint.transient=NAME"
    ),
    Risk.STATE_UNSAVABLE: (
        "keep only numbers, strings, lists, dicts and tensors in saved state, and no tensor in run.state"
    ),
    Risk.MODEL_CHANGED: "give the model its final structure before the Session, or run each stage as its own job",
    Risk.OPTIMIZER_NOT_SAVED: "create every optimizer before the Session and pass them all: optimizer=[first, second]",
    Risk.SCHEDULER_NOT_SAVED: "create every scheduler before the Session and pass them all: scheduler=[first, second]",
    Risk.INEXACT_RESUME: "change this setup if the job must resume bit for bit; `zrun drill` tests it",
    Risk.RANKS_DIFFER: "make the order identical on all ranks: seed every shuffle by the epoch, do not split by rank",
    Risk.CODE_CHANGED: "if the change is not meant for this job, stop it, undo the change, and resume it",
    Risk.BATCH_DIFFERS: (
        "draw each batch at the top of its own step, not ahead of it, and derive it only from the step number and "
        "saved state"
    ),
    Risk.LOSS_DIFFERS: _LOSS_HINT,
    Risk.GENERATORS_DIFFER: (
        "The training is still valid unless they choose its data. For an exact resume, save and load the states of "
        "the random generators, or seed them in each step."
    ),
    Risk.LEARNING_RATE_DIFFERS: "pass the scheduler to Session, or compute the learning rate from run.step",
    Risk.OPTIMIZER_DIFFERS: (
        "Save the state_dict() of each optimizer and scheduler, and load it after creating them all."
    ),
    Risk.WEIGHTS_DIFFER: "Check that the script loads every weight, unless it resumes from an average on purpose.",
    Risk.VARIABLE_NOT_SAVED: "pass it to Session, under a keyword of your own",
    Risk.COUNTER_NOT_RESTORED: (
        "set it from run.updates or run.step inside the loop, or keep it in run.state; "
        "if it may begin again, exempt it with --set checkpoint.transient=NAME"
    ),
    Risk.BACKWARD_LOSS_DIFFERS: _LOSS_HINT,
}


class FoundRisk(NamedTuple):
    risk: Risk
    what: str
    """The message. It omits ranks and values, so that the reports of all ranks merge into one."""
    hint: str = ""
    """Replaces the risk's usual hint."""

    def report(self, rank: RankContext) -> None:
        """Report the risk. Raises ResumeRiskError with `checkpoint.strict`."""
        hint = self.hint or hint_for(self.risk)
        # In a plain loop, zrun sees only the optimizers' steps, and cannot save. The hint then suggests a Session.
        is_plain_loop = training_of(rank).source is StepSource.OPTIMIZERS and not rank.has_flag(Flag.STOPS_AT_STEP)
        if self.risk in _OF_OWN_RESUME and is_plain_loop and not training_of(rank).protection_reporter.is_library_loop:
            hint = f"{hint.rstrip('.')}. {SESSION_ADVICE}"
        rank.report_risk(self.risk.value, self.what, hint)


class Agreed(Enum):
    """A part of the resumed training that is as it was recorded."""

    WEIGHTS = "weights"
    OPTIMIZER = "optimizer"
    DATA = "data"

    def report(self, rank: RankContext) -> None:
        if self is Agreed.WEIGHTS:
            rank.note(RankEventKind.WEIGHTS_CHECKED, equal=True)
        else:
            rank.note(RankEventKind.STATE_CHECKED, part=self.value)


Result = FoundRisk | Agreed
"""A check returns a list of these. The list is empty if the check cannot tell."""


def report_all(rank: RankContext, results: Iterable[Result]) -> None:
    for result in results:
        result.report(rank)


def fail_resume(rank: RankContext, what: str, hint: str) -> NoReturn:
    """End the job, because a resume that zrun has started would train on wrong weights."""
    hint += " To leave resuming to the script, set checkpoint.resume to never."
    rank.report_risk(WEIGHTS_NOT_RESTORED, what, hint)
    raise ResumeRiskError(what, hint)


def end_job(rank: RankContext, risk: str, what: str, hint: str) -> NoReturn:
    """Report a risk for which the coordinator ends the job, and wait to be killed.

    An exception would run the script's handlers, which might save the untrained model.
    """
    with suppress(ResumeRiskError):  # under `checkpoint.strict`
        rank.report_risk(risk, what, hint)
    time.sleep(_KILLED_WITHIN_S)
    raise ResumeRiskError(what, hint)  # no coordinator has answered


def describe_resume_command() -> str:
    return quote_command("resume", env.get(env.JOB))


def hint_for(risk: Risk) -> str:
    return _HINTS[risk]


def stream_differs(stream: object, where: str) -> FoundRisk:
    """`where` is a phrase such as `in step 5`."""
    return FoundRisk(
        Risk.BATCH_DIFFERS,
        f"after the resume, the stream {type(stream).__name__} yields other data {where} than it did before",
        "make the stream repeatable: seed every shuffle by the epoch, and include any shuffle buffer or random state "
        "in its state_dict(), or else remove that method",
    )
