"""Recognizes a resume from a file that zrun has not seen saved, such as a download, by the optimizer's state.

Most optimizers have no state before their first update. Some do, like Adagrad, and so does one that a script loads from
another job at every start. So only a state other than the first attempt's shows a resume. It does not show the step.
"""

from typing import Any, Final

from zrun.core.guard import Guard
from zrun.core.hooks.optimizer_steps import may_notify_after_update
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.verify import optimizer_state
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import is_capturing

_BEGAN_WITH: Final = "began-with-state"
"""A ledger event: before the rank's first update, its optimizer had a state with this `digest`."""
_LOADED: Final = "loaded-unseen"
"""A ledger event: that state differs from the one with which the rank began in the job's first training attempt."""


class InitialState:
    """Compares the state that the optimizer has before its first update with that of the first attempt."""

    def __init__(self, rank: RankContext, ledger: Ledger) -> None:
        self.is_due = True
        """This process has not updated its weights yet."""
        self._rank = rank
        self._ledger = ledger
        self._guard = Guard("the check of the optimizer's initial state", rank.warn)

    def examine(self, optimizer: Any) -> None:
        """Call before the first update."""
        with self._guard:
            if is_capturing() or may_notify_after_update(optimizer):
                return
            if not (digest := optimizer_state.digest_of_history(optimizer)):
                return
            first_digest = self._find_first_digest()
            if first_digest is None:
                self._ledger.append(_BEGAN_WITH, digest=digest)
            elif digest != first_digest:
                self._ledger.append(_LOADED)

    def _find_first_digest(self) -> str | None:
        """Return the digest with which this rank has first trained: "" for no state, and None if it has not trained."""
        for entry in self._ledger.read():
            if entry["rank"] == self._rank.rank and entry["event"] in (_BEGAN_WITH, "stepped"):
                return str(entry.get("digest", ""))
        return None

    def was_loaded(self) -> bool:
        """Return whether any rank of this attempt has begun with another state. A rank's own shards may be empty."""
        return self._rank.attempt > 1 and any(entry["event"] == _LOADED for entry in self._ledger.read_attempt())
