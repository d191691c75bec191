"""Notes which of the script's attributes a load of the framework's own checkpoint sets.

A later resume from zrun's state does not load that checkpoint again. So zrun must save those attributes, even if
training never changes them. They are found by comparing fingerprints from before and after the load.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from zrun.core.guard import Guard
from zrun.state.attributes.attributes import Attributes
from zrun.state.attributes.survey import AttributeSurvey
from zrun.state.data.walker import Found


class LoadedAttributes:
    """Collects the `paths` of the attributes that the load has set, such as `callback.count`."""

    def __init__(self) -> None:
        self.was_loaded = False
        self.paths: set[str] = set()
        self._after_load: dict[str, Any] = {}
        """The fingerprint of each attribute just after the framework's latest load."""

    @contextmanager
    def watching(self, find: Callable[[], Attributes], guard: Guard) -> Iterator[None]:
        """Surround a part of the load. `find` returns the finder of attributes, and `guard` catches zrun's errors."""
        self.was_loaded = True
        before = None
        with guard:
            finder = find()
            before = _fingerprints(AttributeSurvey(finder))

        yield
        # There is nothing to compare with if the guard has caught an error above.
        if before is not None:
            with guard:
                self._after_load = _fingerprints(AttributeSurvey(finder))
                self.paths |= {path for path, state in self._after_load.items() if state != before.get(path)}

    def is_derived(self, entry: Found, fingerprint: Any) -> bool:
        """Whether a callback may have computed this number from what was loaded into the same object.

        For example, the load sets `callback.count`, and a hook then sets `callback.remaining` from it.
        """
        owner = entry.path.rpartition(".")[0]
        is_numeric = isinstance(entry.value, (int, float, torch.Tensor))
        has_changed_since_load = is_numeric and fingerprint != self._after_load.get(entry.path)
        return has_changed_since_load and any(path.startswith(f"{owner}.") for path in self.paths)


def _fingerprints(survey: AttributeSurvey) -> dict[str, Any]:
    """Fingerprint the attributes, apart from iterators, which count as changed whenever they are looked at."""
    attributes = survey.attributes.items()
    return {path: survey.state_of(entry) for path, entry in attributes if not isinstance(entry.value, Iterator)}
