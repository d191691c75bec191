"""Ends a restart that has forgotten its best score, just before it replaces the best save with a worse one.

A *best score* is a number that the script compares with another, its *rival*, and then replaces by it. A save belongs
to the score if it is written under a condition that depends on it. So `last.pt` does not, and neither does any save of
a script that only prints its best score.

Most trainings are still improving. If the new score beats the forgotten one, the save is right, and the job goes on.
"""

from collections.abc import Mapping
from contextlib import suppress
from numbers import Real
from pathlib import Path

from zrun.core.diagnosis.risks import BEST_SCORE_RESET
from zrun.core.storage import reads
from zrun.formats.script_saves.file_types import Kind
from zrun.restart.verify.results import describe_resume_command, end_job
from zrun.state.audit.variables.carried import Uses, symbol_of
from zrun.state.audit.variables.scopes import Scopes
from zrun.state.audit.variables.walk import VariableWalk, key_of
from zrun.state.components.train_state import TrainState
from zrun.state.data.walker import Found
from zrun.watch.process.file_events import FileEvent
from zrun.watch.rank.context import RankContext


class BestScores:
    """`reset` has the initial and the saved value of each number that the resume has put back, as text, by key."""

    def __init__(self, context: RankContext, scopes: Scopes, reset: Mapping[str, list[str]]) -> None:
        self._context = context
        self._scopes = scopes
        self._reset = dict(reset)
        self._new_files: set[Path] = set()

    def before_write(self, event: FileEvent) -> None:
        """Call on the thread of the write."""
        path = event.target or event.path
        if not self._reset or event.kind is not Kind.STATE or path in self._new_files:
            return
        if self._context.is_forked_child or not reads.exists(path):
            self._new_files.add(path)
            return

        walk = VariableWalk(self._scopes.read(), self._scopes.is_own, TrainState(), {})
        for entry in (*walk.numbers, *walk.holders):
            if key_of(entry) in self._reset:
                self._judge(walk, entry, path)

    def _judge(self, walk: VariableWalk, entry: Found, path: Path) -> None:
        uses = Uses(walk, entry)
        rivals = uses.find_rivals()
        if not rivals or not uses.decides_running_line():
            return

        initial, saved = self._reset[key_of(entry)]
        scores = [entry.value]
        if entry in walk.numbers and str(entry.value) == initial:  # the script saves before it assigns
            scores = [other.value for other in walk.numbers if symbol_of(other) in rivals]
        is_higher_better = _is_rising(initial, saved)
        if is_higher_better is None:
            is_higher_better = uses.is_higher_better(walk.assignments_in_training(entry))
        if scores and is_higher_better is not None and _are_as_good(scores, saved, is_higher_better=is_higher_better):
            del self._reset[key_of(entry)]
            return

        what = f"the restart has forgotten that {entry.path} was {saved}, and would replace {path}"
        hint = (
            f"keep a copy of {path}, and run {describe_resume_command()}. For later faults, keep {entry.path} in "
            "run.state"
        )
        end_job(self._context, BEST_SCORE_RESET, what, hint)


def _is_rising(initial: str, saved: str) -> bool | None:
    """Whether the score has risen. None if it has begun as no number."""
    with suppress(ValueError):
        return float(saved) > float(initial)
    return None


def _are_as_good(scores: list[object], saved: str, *, is_higher_better: bool) -> bool:
    """False if any of them is no number."""
    sign = 1 if is_higher_better else -1
    with suppress(ValueError):
        return all(isinstance(score, Real) and sign * float(score) >= sign * float(saved) for score in scores)
    return False
