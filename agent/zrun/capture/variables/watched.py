"""Fingerprints the values that decide how long a training loop runs, so that a change in them can be noticed."""

from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

import torch

from zrun.capture.script.frames import Scope
from zrun.state.data.walker import Walker

MODEL: Final = "(a model)"
"""The fingerprint of a watched value that is a model."""
_WATCHED_ITEMS: Final = 16


class Watched(NamedTuple):
    """A variable, attribute or key whose name appears in a training loop's *header*, the expression after `in`.

    For `for epoch in range(args.epochs)`, one is `epochs`. header_changes.py checks that it does not change.
    """

    path: str
    name: str
    is_variable: bool
    is_assigned_by_loop: bool


class WatchedValues(Walker):
    """Collects the fingerprints during one walk over the script's variables. Of Walker, it uses only `fingerprint`.

    `names` are those in the loops' headers, and `held` has the ids of the models, the optimizers and their tensors.
    """

    def __init__(self, names: Collection[str], held: Mapping[int, str]) -> None:
        super().__init__()
        self.names = names
        self.fingerprints: dict[Watched, Any] = {}
        self._held = held

    def add(self, path: str, name: str, value: Any, owner: Any) -> None:
        """Fingerprint a value that has one of the `names`. The `owner` of a variable is its Scope."""
        is_variable = type(owner) is Scope
        place = Watched(path, name, is_variable, is_variable and name in owner.loop_assigned_names)
        self.fingerprints[place] = self.fingerprint(value, _WATCHED_ITEMS, nesting=1)

    def of_object(self, value: Any, *_: Any) -> str | None:
        """Return the fingerprint of a watched object.

        Only a model has one. For `range(args.epochs)`, `args` needs none, because `epochs` is watched by itself.
        """
        return MODEL if id(value) in self._held and isinstance(value, torch.nn.Module) else None
