"""Carries the attributes of a Trainer, its callbacks and its collator across a resume, such as a callback's counter.

A resume runs `on_train_begin`, `on_epoch_begin` and the collator again, and each may change such an attribute. So the
loop (driver.py) has the saved values restored after each of them.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from zrun.integrations.hf import parts
from zrun.state.attributes.attribute_state import AttributeState, LoadedAttributes
from zrun.state.resume.managed_state import ManagedTraining


class TrainerAttributes:
    """Tells an `AttributeState`, which does the saving, about the events of one call of `train`."""

    def __init__(self, trainer: Any, managed: ManagedTraining) -> None:
        self._trainer = trainer
        self._managed = managed
        self.state: AttributeState | None = None
        """The loop sets this when it collects the parts of the training, just before `on_train_begin`."""
        self.loaded_attributes = LoadedAttributes()
        """The attributes that Trainer has set from its own checkpoint, which zrun's state must then include."""

    def around_load(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Note which attributes are set while Trainer loads a part of its own checkpoint."""
        arguments = [*args, *kwargs.values()]
        # The first argument is the checkpoint. transformers 4 also calls its load methods on a fresh start, with None.
        lacks_checkpoint = bool(arguments) and arguments[0] is None
        if not self._managed.active or lacks_checkpoint:
            return original(*args, **kwargs)
        with self.loaded_attributes.watching(partial(parts.find_attributes, self._trainer), self._managed.guard):
            return original(*args, **kwargs)

    def training_began(self) -> None:
        """Note what the callbacks' `on_train_begin` have set."""
        with self._managed.guard:
            if self.state is not None:
                self.state.training_began()

    def epoch_began(self) -> None:
        """Note what the callbacks' `on_epoch_begin` have set."""
        with self._managed.guard:
            if self.state is not None:
                self.state.epoch_began()

    def restore(self, *, final: bool) -> None:
        """Put the saved attributes back. This does nothing without a resume, or after the `final` call."""
        if self.state is not None:
            with self._managed.restoring():
                self.state.apply(final=final)
