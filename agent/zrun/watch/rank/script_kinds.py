"""Finds out what kind of script a rank runs, and warns of the job fields that have no effect on it.

A *kind* says what runs the loop, such as Session, Trainer or plain code. `settings.limited_fields` has the fields that
the user has set and that apply only to some kinds (core/field_effects.py).
"""

import sys
from contextlib import suppress
from typing import Final

from zrun.core import lazy_imports
from zrun.core.field_effects import Script, find_warnings
from zrun.core.ipc.events import has_spawned_group
from zrun.watch.rank.context import RankContext

_WARM_UP_STEPS: Final = 25
"""A script may take some steps of its own before it starts a Session or a framework."""
_LOOP_MODULES: Final = (
    "zrun.state.session.session",
    "transformers.trainer",
    "lightning.pytorch",
    "pytorch_lightning",
    "torchtitan",
    "megatron.training",
)
"""A script that has imported one of these modules may yet start a Session or a framework."""
_LAZY_LOOP_NAMES: Final = (
    lazy_imports.SESSION,
    "transformers.Trainer",
    "transformers.Seq2SeqTrainer",
    "trl",
    "lightning",
)
"""So may one that has lazily imported one of those modules, or one of these names, which lead to them."""


class ScriptKinds:
    """Collects the kinds as their loops begin, and warns once: after the first step, or else at the script's end.

    A script is a plain loop if it takes steps without having named a kind, and unwatched if it takes none.
    """

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._kinds = Script(0)
        """The flags of the kinds that `add` has named so far."""
        self._steps = 0
        self._is_done = not rank.settings.limited_fields
        """No warning is left to give."""

    def watch(self) -> None:
        """Begin to count the steps. Call this before the script is loaded."""
        if not self._is_done:
            self._rank.step_listeners.append(self._count_step)

    def add(self, kind: Script) -> None:
        self._kinds |= kind

    def _count_step(self, _step: int) -> None:
        if self._is_done:
            return
        self._steps += 1
        may_be_warming_up = self._steps <= _WARM_UP_STEPS and _has_imported_loop()
        if not self._kinds and may_be_warming_up:
            return  # it is too early to call this a plain loop, since a Trainer, for example, may still begin
        self.warn()

    def warn(self) -> None:
        """Warn of the fields that have no effect on the kinds found so far, unless that was done."""
        rank = self._rank
        self._is_done |= rank.rank != 0  # only rank 0 warns
        if self._is_done or rank.is_forked_child:  # a forked child, such as a loader worker, leaves it to the rank
            return
        # This rank runs a command that has only launched trainings. Those are jobs of their own, and warn themselves.
        if not self._steps and rank.command is not None and rank.command.has_launched():
            return
        # A line that only prepares data inherits the fields that are meant for the command's training.
        with suppress(OSError):  # the script may have deleted the command's folder
            if not (self._steps or self._kinds) and rank.command is not None and rank.command.context().is_stage:
                return
        self._is_done = True

        if self._kinds:
            kinds = self._kinds
        elif self._steps and rank.settings.capture_loop:
            kinds = Script.PLAIN | Script.CAPTURED  # a field that acts on either kind gets no warning
        elif self._steps or has_spawned_group():  # the script's own workers may take the steps
            kinds = Script.PLAIN
        else:
            kinds = Script.UNWATCHED
        for warning in find_warnings(rank.settings.limited_fields, kinds):
            rank.warn(warning)


def _has_imported_loop() -> bool:
    is_loaded = any(name in sys.modules for name in _LOOP_MODULES)
    return is_loaded or any(map(lazy_imports.is_pending, (*_LOOP_MODULES, *_LAZY_LOOP_NAMES)))


def script_kinds_of(rank: RankContext) -> ScriptKinds:
    return rank.part(ScriptKinds)
