"""Decides which files are saves although the script has taken no step, as when it has no torch optimizer.

An *early save* is what `torch.save` writes after a backward pass, but before any step. Its ledger entries have the
number of backward `passes` in the place of a step. If the job takes a step after all, they count as the set-up's.
"""

from functools import cached_property
from pathlib import Path
from typing import Final

from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.history import EARLY_FOLDER, EARLY_SAVES_CUT
from zrun.formats.script_saves.ledger import Ledger
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_MAX_FILES: Final = 1000
"""A rank that keeps more files is storing results, such as gradients, which are not worth a second copy."""


class EarlySaves:
    """Answers the SaveRecorder's questions about the files and folders that are written before the first step."""

    def __init__(self, rank: RankContext, ledger: Ledger) -> None:
        self._ledger = ledger
        self._training = training_of(rank)
        self._is_cut = False
        self._folder_count = 0

    @property
    def passes(self) -> int:
        """The number of backward passes so far, or 0 if a file that is written now belongs to no early save."""
        return 0 if self._training.step or self._is_cut else self._training.protection_reporter.early_passes

    def admit(self, kind: Kind, listed_files: int) -> Kind | None:
        """Return the kind under which to record a file, or None. `listed_files` have been recorded and still exist."""
        if listed_files >= _MAX_FILES:
            self._is_cut = True
            self._ledger.append(EARLY_SAVES_CUT)
            return None
        # A script that is going to step has only computed something for its training, such as Fisher information.
        # That file is preserved like a log, and is no checkpoint.
        return Kind.OTHER if self._may_step else kind

    def record_folder(self, path: Path) -> None:
        if self._folder_count < _MAX_FILES:
            self._folder_count += 1
            self._ledger.append(EARLY_FOLDER, path=str(path), passes=self.passes)

    @property
    def _may_step(self) -> bool:
        from zrun.watch.steps.missing_optimizer import PASSES_WITHOUT_STEP  # it imports torch

        return self.passes < PASSES_WITHOUT_STEP and self._has_optimizer

    @cached_property
    def _has_optimizer(self) -> bool:
        from zrun.watch.steps.missing_optimizer import has_optimizer

        return has_optimizer()
