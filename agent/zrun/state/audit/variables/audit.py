"""Schedules the scans of the loop's variables, and reports what they find."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.diagnosis.risks import BEST_SCORE_RESET
from zrun.core.errors import message_of
from zrun.core.guard import Guard
from zrun.restart.script_saves.hooks import follow_session_writes
from zrun.restart.verify.results import FoundRisk, Risk
from zrun.state.audit.exemptions import Exemptions
from zrun.state.audit.variables.best_scores import BestScores
from zrun.state.audit.variables.copies import steps_until_scan
from zrun.state.audit.variables.counters import Counters
from zrun.state.audit.variables.numbers import Numbers
from zrun.state.audit.variables.scopes import Scopes
from zrun.state.audit.variables.tensors import UnsavedTensors
from zrun.state.audit.variables.walk import VariableWalk
from zrun.state.components.train_state import TrainState
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import is_capturing


class VariableAudit:
    """Create it when the loop begins. `saved` is the `record` of the restored state. No method raises.

    See Scopes for `creator`, and Counters for `continues_epoch`.
    """

    def __init__(
        self,
        context: RankContext,
        train_state: TrainState,
        run_state: Callable[[], Mapping[str, Any]],
        saved: Mapping[str, Any],
        *,
        creator: str,
        continues_epoch: bool,
    ) -> None:
        self.record: dict[str, Any] = {"counters": {}, "unsaved": {}, **saved}
        """For each save: the counters and other numbers, and the hint for each variable that the save lacks."""
        self.stepping_names: dict[int, str] = {}
        """By id, the variables that held an optimizer or a scheduler in the latest scan."""
        self._context = context
        self._train_state = train_state
        self._run_state = run_state
        self._continues_epoch = continues_epoch
        self._scopes = Scopes(creator, context.warn if context.rank == 0 else lambda _: None)
        self._counters = Counters(saved.get("counters", {}))
        # Each rank may have another best loss, and reports with different values would not merge into one.
        self._numbers = Numbers(saved.get("numbers", {}) if context.rank == 0 else {})
        self._tensors = UnsavedTensors(self._note_unsaved)
        self._has_begun = False
        self._steps_done = 0
        self._next_scan = 1
        self._has_updated = False

        # The restored state lacks these, even if the script has been corrected since.
        for path, hint in saved.get("unsaved", {}).items():
            if not Exemptions().covers(path):
                self._report_unsaved(path, hint)

    @property
    def lost(self) -> list[str] | None:
        """The modules and averages that a resume would lose. None before the first step."""
        return self._tensors.lost if self._has_begun else None

    def begin(self) -> None:
        """Call it when the first step begins. Until then, a save is of the restored state, and keeps its record."""
        self._has_begun = True
        self.record["unsaved"] = {}
        self.scan()
        if self._numbers.reset and self._context.is_fatal(BEST_SCORE_RESET):
            scores = BestScores(self._context, self._scopes, self._numbers.reset)
            guard = Guard("the protection of the best save", self._context.warn)
            follow_session_writes(guard.wrap(scores.before_write))

    def step_computed(self, *, has_updated: bool) -> None:
        """Scan if that is due. `has_updated` says that an optimizer has stepped in this attempt."""
        self._steps_done += 1
        is_first_update = has_updated and not self._has_updated
        self._has_updated = has_updated
        if is_first_update or self._steps_done >= self._next_scan:
            self._next_scan = self._steps_done + steps_until_scan(self._steps_done)
            self.scan()
            return
        if not is_capturing():
            with suppress(RuntimeError):  # a sticky device error
                self._tensors.recent_weights.sample()
        if self._tensors.reports.is_pending:
            self.flush()

    def scan(self) -> None:
        """Scan now. Call this at each save, to bring `record` up to date."""
        if not self._has_begun or is_capturing():
            return
        self.record.pop("numbers", None)
        walk = self._walk()
        self.stepping_names = walk.stepping_names
        lost = self._counters.compare(walk, has_updated=self._has_updated, continues_epoch=self._continues_epoch)
        for risk in lost + self._numbers.compare(walk):
            risk.report(self._context)
        self.record["counters"] = self._counters.observe(walk)
        if numbers := self._numbers.observe(walk, self.record["counters"]):
            self.record["numbers"] = numbers
        try:
            self._tensors.observe(walk)
        except RuntimeError as error:
            if device_error_code(message_of(error)) is None:  # a device's error is left to the script's next call
                raise

    def find_names(self) -> None:
        """Bring `stepping_names` up to date, also before the first step."""
        self.stepping_names = self._walk().stepping_names

    def _walk(self) -> VariableWalk:
        return VariableWalk(self._scopes.read(), self._scopes.is_own, self._train_state, self._run_state())

    def flush(self) -> None:
        """Compare the checksums that have arrived from the device."""
        if not is_capturing():
            with suppress(RuntimeError):  # a sticky device error
                self._tensors.reports.flush(wait=False)

    def _note_unsaved(self, path: str, hint: str) -> None:
        self.record["unsaved"][path] = hint
        self._report_unsaved(path, hint)

    def _report_unsaved(self, path: str, hint: str) -> None:
        what = f"{path} changes during training but was not passed to Session, so a resume resets it"
        FoundRisk(Risk.VARIABLE_NOT_SAVED, what, hint).report(self._context)
