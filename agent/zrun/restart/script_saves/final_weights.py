"""Follows whether the result of a Session's training is stored: by the Session's last save, or by the script.

The rank tells its agent of a failed last save, and of weights that were saved all the same. The job decides on both
once all ranks have ended, because often only rank 0 saves. The script's files also go into the ledger, from which
`zrun clean` learns that the Session's checkpoint is not the only copy.
"""

import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core.diagnosis.risks import FINAL_WEIGHTS_SAVED, LAST_SAVE_FAILED
from zrun.core.errors import CheckpointError
from zrun.core.guard import Guard
from zrun.core.ipc.events import RankEventKind
from zrun.formats.script_saves import ledger
from zrun.formats.script_saves.file_types import Holds
from zrun.restart.script_saves import contents, hooks
from zrun.restart.verify.live_objects import optimized_tensors
from zrun.watch.rank.context import RankContext

Examine = Callable[[Any, contents.Trained], Holds]
Position = tuple[int, int]
"""The current step and the number of updates. In one step, a script may save before or after the update."""

_MAX_RECORDED: Final = 8


class FinalWeights:
    """One rank's knowledge. It does nothing until a Session calls `loop_began`."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._guard = Guard("the search for the script's final weights", rank.warn)
        self._trained: contents.Trained | None = None
        self._undescribed: tuple[Sequence[Any], Sequence[Any]] | None = None
        """The optimizers and the parameters, which are let go at the loop's end at the latest."""
        self._read_position: Callable[[], Position] | None = None
        """Set while the loop runs."""
        self._last_step = 0
        self._saved_at: Position | None = None
        """Where in the loop the script has last saved weights."""
        self._saved_path: Path | None = None
        self._recorded_paths: set[Path] = set()
        self._are_saved = False
        self._is_in_doubt = False
        """The Session's last save has failed, or may yet fail on another rank."""

    def loop_began(
        self, optimizers: Sequence[Any], parameters: Sequence[Any], read_position: Callable[[], Position]
    ) -> None:
        self._read_position = read_position
        self._undescribed = optimizers, parameters

    def _describe_trained(self) -> None:
        """Note the shapes of the weights. That comes as late as possible, because a lazy module has none at first."""
        if self._undescribed is None:
            return
        optimizers, parameters = self._undescribed
        self._undescribed = None
        is_lazy = sys.modules["torch"].nn.parameter.is_lazy
        if not any(map(is_lazy, optimized_tensors(optimizers).values())):
            self._trained = contents.describe_trained(optimizers)
        if self._trained is None:
            self._trained = contents.Trained({tuple(weight.shape) for weight in parameters if not is_lazy(weight)})

    def loop_ended(self) -> None:
        """From now on, each save of weights is after the last step. Only the first call counts."""
        if self._read_position is None:
            return
        position = self._read_position()
        self._read_position = None
        self._last_step, _ = position
        with self._guard:
            self._describe_trained()
        if self._saved_at == position:  # as at the end of the last epoch
            self._guard.call(self._record, self._saved_path)

    def script_saved(self, value: object, path: Path | None, examine: Examine) -> Holds | None:
        """Call it once the script has written `value`. A stream, as to a bucket, has no `path`.

        Return what the value holds, or None if the weights are not known.
        """
        holds = None
        with self._guard:
            self._describe_trained()
            holds = None if self._trained is None else examine(value, self._trained)
            if holds is None or Holds.WEIGHTS not in holds:
                return holds
            if self._read_position is None:
                self._record(path)
            else:
                self._saved_at = self._read_position()
                self._saved_path = path
        return holds

    def last_save_ended(self, step: int, error: CheckpointError | None) -> None:
        """Report the outcome of a Session's save after its last step. A later success makes up for a failure."""
        if error is None:
            self._are_saved |= self._is_in_doubt
            self._report_if_saved()
            return

        what = f"the last save, of step {step}, failed ({error}), and zrun saw the script save no weights after it"
        hint = f"{error.hint or 'fix the cause'}; a resume then repeats the steps since the newest checkpoint"
        self._rank.note(RankEventKind.RESUME_RISK, code=LAST_SAVE_FAILED, what=what, hint=hint)
        self.expect_failure()

    def expect_failure(self) -> None:
        """Tell the agent of the script's final weights, now or once they are saved."""
        self._is_in_doubt = True
        self._report_if_saved()

    def _record(self, path: Path | None) -> None:
        self._are_saved = True
        self._report_if_saved()

        tracker = hooks.installed_tracker()
        is_new = path not in self._recorded_paths and len(self._recorded_paths) < _MAX_RECORDED
        if tracker is not None and path is not None and is_new:
            self._recorded_paths.add(path)
            with tracker.paused(), suppress(OSError):  # the script may have renamed it
                modified_ns = path.stat().st_mtime_ns
                tracker.ledger.append(
                    ledger.FINAL_WEIGHTS, after_step=self._last_step, file=str(path), modified_ns=modified_ns
                )

    def _report_if_saved(self) -> None:
        if self._is_in_doubt and self._are_saved:
            self._rank.note(RankEventKind.RESUME_RISK, code=FINAL_WEIGHTS_SAVED, what="", hint="")
