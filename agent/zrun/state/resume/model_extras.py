"""Adds to a framework's checkpoint what `state_dict` omits: module flags and non-persistent buffers.

Say that a callback has frozen a layer. The checkpoint has its weights, but not its `requires_grad`. So each rank writes
such changes to a hidden file, whose digest sealed_checkpoints.py stores in the seal under "rank_files".
"""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from zrun.core.errors import CheckpointError, UnreadableError
from zrun.core.guard import Guard
from zrun.core.storage import reads
from zrun.restart.resume import rank_files
from zrun.restart.resume.chooser import Selection
from zrun.restart.resume.model_changes import NOT_RESTORED, ModelChanges
from zrun.watch.rank.context import RankContext


class RankFileOutcome(NamedTuple):
    """The outcome of writing a rank's module flags and buffers. Both fields are None if it needs no file."""

    digest: str | None = None
    error: str | None = None


class ModelExtras:
    """Call `track` before the first step, `write` for each checkpoint, and `forget_models` after the last step."""

    def __init__(self, context: RankContext, rank: int) -> None:
        self._context = context
        self._rank = rank
        self._models: list[ModelChanges] = []
        """For each model, the tracker of its module flags, such as `requires_grad`, and its non-persistent buffers."""
        self._guard = Guard("saving of module flags and non-persistent buffers", self._context.warn)

    def track(self, chosen: Selection, models: Callable[[], list[ModelChanges]]) -> None:
        """Create the trackers with `models`, and restore this rank's file if the `chosen` checkpoint has one."""
        digests = chosen.seal.facts.get("rank_files", []) if chosen.seal is not None else []
        # After a resume on more ranks, the added ones share the files of the earlier ones.
        saving_rank = self._rank % len(digests) if digests else 0
        # Nothing is restored on a fresh start, or if the saving rank had no changes and so wrote no file.
        if chosen.path is None or not digests or digests[saving_rank] is None:
            with self._guard:
                self._models = models()
            return

        # There is state to restore, so the guard must not turn an error into a warning.
        self._models = models()
        try:
            saved = reads.read_or_fail_attempt(
                chosen.path, functools.partial(rank_files.read, chosen.path, saving_rank, digests[saving_rank])
            )
        except UnreadableError:  # the storage has failed twice, which ends the attempt
            raise
        except (OSError, CheckpointError) as error:  # the file is missing or damaged
            message = f"the module flags and non-persistent buffers of {chosen.path} cannot be restored: {error}"
            self._context.report_risk(
                NOT_RESTORED, message, "Copy the hidden .zrun-rank files along with a checkpoint."
            )
            return
        for model, changes in zip(self._models, saved, strict=True):
            model.restore(changes)

    def write(self, checkpoint: Path) -> RankFileOutcome:
        changes = [self._guard.wrap(model.capture)() or {} for model in self._models]
        if not any(changes):
            return RankFileOutcome()
        try:
            return RankFileOutcome(digest=rank_files.write(checkpoint, self._rank, changes))
        except OSError as error:
            return RankFileOutcome(error=str(error))

    def forget_models(self) -> None:
        self._models = []
