"""Tells later attempts whether zrun's saved state may have caused the error that ends a training.

Say that a training resumes from zrun's state of step 100, and raises before its next step. If that state is the cause,
every restart from it would fail too. So a state that is plainly unusable is rejected at once. Other errors are
recorded, so that a later attempt can see whether they recur (failed_restores.py).
"""

from contextlib import suppress

from zrun.core.diagnosis.error_codes import NOT_RESTORABLE
from zrun.core.errors import CheckpointError, LoadError
from zrun.restart.resume import failed_restores
from zrun.state.resume.state_offer import StateOffer
from zrun.state.resume.state_sequence import reject_earlier_states
from zrun.watch.rank import consensus
from zrun.watch.steps.training import Training


class TrainingErrors:
    """Judges the errors of one `train()` or `fit()` call, which resumes from `offer.accepted_state`, if any."""

    def __init__(self, training: Training, offer: StateOffer) -> None:
        self._training = training
        self._offer = offer
        self.restored_step: int | None = None
        """The job's step in the restored state. ManagedTraining sets it once the restore has succeeded."""

    def restore_failed(self, error: Exception, framework_step: int) -> None:
        """Reject a state that is damaged or does not fit. Record other errors, to see whether they recur."""
        if isinstance(error, CheckpointError):
            if error.code in NOT_RESTORABLE:
                reject_earlier_states()
                return
            # `has_restored` is set when the load begins. From then on, record only a LoadError, which says that the
            # script's code or a device has raised.
            if self._training.has_restored and not isinstance(error, LoadError):
                return
        self.record(error, framework_step)

    def record(self, error: Exception, framework_step: int) -> None:
        """Record the error, and whether it came before the first step after a restore, which may have caused it."""
        if consensus.is_lost_peer(error):
            return  # another rank has failed first, so this error is only a consequence
        has_stepped = self.restored_step is not None and self._training.step > self.restored_step
        with suppress(Exception):  # a failure to record, as in the error's `__str__`, must not replace the error
            if self._offer.accepted_state is not None and not has_stepped:
                failed_restores.record_error(self._offer.accepted_state.step, error, follows_restore=True)
            else:
                failed_restores.record_error(framework_step, error, follows_restore=False)
