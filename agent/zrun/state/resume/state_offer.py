"""Offers zrun's newest saved state to a call of `train()` or `fit()` that continues the saved training.

A script may pretrain and then fine-tune. After a fault in the fine-tuning, the restarted script makes both calls again,
and only the second may get the state. Even then, `choose_source` may prefer a checkpoint of the framework.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.diagnosis.risks import NOT_RESUMED
from zrun.restart.resume.chooser import NEWEST, Candidate, Origin
from zrun.restart.resume.framework_checkpoints import FrameworkCheckpoints
from zrun.restart.resume.identity import TrainingMatch
from zrun.restart.resume.source import Saved
from zrun.state.resume.state_sequence import StateSequence, reject_earlier_states, rejected_before
from zrun.watch.rank.context import RankContext

_STATE: Final = Path("zrun")
"""A placeholder path, under which zrun's state competes with the framework's checkpoints. Theirs are absolute."""


class StateOffer:
    """The offer to one training on one rank.

    ManagedTraining calls `compare_trainings`, `make`, and `accept` if the state is chosen. The two reports then tell
    the user how the training has begun.
    """

    def __init__(self, context: RankContext, sequence: StateSequence, checkpoints: FrameworkCheckpoints) -> None:
        self.step = 0
        """The framework's step in the offered state, or 0 if none was offered."""
        self.accepted_state: Saved | None = None
        """None if the training does not resume from zrun's state."""
        self._reason = NEWEST
        """Why the accepted state is preferred to the framework's checkpoint."""
        self._match = TrainingMatch.BEGINS
        """How this training relates to the one whose state zrun has saved."""
        self._newest_values: Mapping[str, Any] = {}
        """The newest state's "training" (an id), "attempt" and "step". Empty if there is no state."""

        self._context = context
        self._sequence = sequence
        """Has the `newest` saved state. Its `open()` returns the connection among the ranks."""
        self._framework_checkpoints = checkpoints
        """Knows this training's `id`, and the checkpoints that Trainer or Lightning has written for it."""

    def compare_trainings(self) -> tuple[str, TrainingMatch | None]:
        """Return this training's id, and its relation to the saved one, or None if rank 0 cannot tell. Collective."""
        sequence = self._sequence
        is_rank_zero = self._context.rank == 0
        ranks = sequence.open()
        self._newest_values = sequence.newest.run_state if sequence.newest is not None else {}
        saved_training_id = self._newest_values.get("training")

        # Only rank 0 has the record of earlier attempts' trainings, so it decides for all.
        match = self._match_on_rank_zero(saved_training_id) if is_rank_zero else None
        training_id, match = ranks.broadcast_from_rank_zero([self._framework_checkpoints.id, match])
        if match is None:
            return training_id, None
        self._match = TrainingMatch(match)
        return training_id, self._match

    def _match_on_rank_zero(self, saved_training_id: str | None) -> TrainingMatch | None:
        checkpoints = self._framework_checkpoints
        is_same_training = saved_training_id == checkpoints.id
        # `zrun resume --step` goes back to an older state, so the framework's checkpoints must not be chosen.
        if is_same_training and self._sequence.settings.rollback_step is not None:
            checkpoints.roll_back()
        return checkpoints.match(saved_training_id)

    def make(self, training_id: str) -> Candidate | None:
        """Return the newest state if this training continues it. Otherwise rank 0 deals with the unused state."""
        newest = self._newest_values
        is_same_training = newest.get("training") == training_id
        if is_same_training and self._match is TrainingMatch.CONTINUES:
            self.step = newest["step"]
            return Candidate(_STATE, newest["step"], Origin.STATE, newest["attempt"])

        is_rank_zero = self._context.rank == 0
        if is_rank_zero and self._match is TrainingMatch.ABANDONS:  # it replaces the saved training
            self._context.report_risk(
                NOT_RESUMED,
                f"a restart began a training that does not match the one that zrun saved at step {newest['step']}",
                "Keep the model and the learning rate the same in every attempt, and give each training of a script "
                "its own output directory.",
            )
        elif is_rank_zero and is_same_training:
            # The script asks for another starting point, such as an older checkpoint. So a later restart must not
            # return to the saved state.
            reject_earlier_states()
        return None

    def accept(self, reason: str) -> Saved:
        """Record that the offered state was chosen for this `reason`, and return its position."""
        assert self._sequence.newest is not None
        values = self._sequence.newest.run_state
        self.accepted_state = Saved(values["step"], values["position"])
        self._reason = reason
        return self.accepted_state

    def report_resume(self, step: int) -> None:
        """Announce the resume. The ordinary one, from the newest state, goes only to the log."""
        context = self._context
        message = f"resuming from zrun's state of step {step}"
        if context.rank == 0 and self._reason == NEWEST:
            context.say_in_log(message)
        elif context.rank == 0:
            context.say(f"{message}, because {self._reason}")

    def report_lost_state(self, *, is_saving: bool) -> None:
        """Report a training that begins earlier than the state that zrun had saved.

        `is_saving` says whether zrun keeps this training's state at all.
        """
        context = self._context
        # The script may itself have resumed from a checkpoint that is as new.
        if self._match is TrainingMatch.UNKNOWN and self._sequence.step < self._newest_values["step"]:
            context.report_risk(
                NOT_RESUMED,
                f"zrun's state of step {self._newest_values['step']} in {env.get(env.CHECKPOINT_DIR)} goes unused, "
                "because the run directory that says which training it belongs to is gone",
                "Keep the run directory on a volume with file locks and private modes, and name it with --run-dir.",
            )
        starts_over = is_saving and self._match is TrainingMatch.CONTINUES and self._sequence.step == 0
        had_state = self._had_state()
        if starts_over and had_state:
            context.report_risk(
                NOT_RESUMED,
                f"a restart began training at step 0, because zrun's state in {env.get(env.CHECKPOINT_DIR)} is "
                "missing or unusable",
                "Check that checkpoint.dir is mounted, and see the warnings of the previous attempt. zrun deletes its "
                "checkpoint when the job succeeds or the disk is full; to keep it, set checkpoint.keep.last=1.",
            )

    def _had_state(self) -> bool:
        """Whether zrun has saved a state earlier in this job, even if none is left."""
        if self._context.settings.committed:  # an earlier attempt has completed a checkpoint
            return True
        first_valid_attempt = rejected_before()
        if first_valid_attempt > 1:  # the states of the attempts before it were rejected
            return True
        return self._sequence.cache.was_deleted  # zrun has deleted its own checkpoints
