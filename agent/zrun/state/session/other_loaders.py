"""Restarts the persistent workers of the loaders that a Session does not read, such as one for evaluation.

Each pass over a DataLoader takes a seed for its workers from torch's generator, but with persistent workers only the
first does. A restarted script would take that seed once more, which shifts all of its later random numbers.
"""

import gc
import weakref
from typing import Any

from torch.utils.data import DataLoader

from zrun.core.hooks import patches
from zrun.state.data import passes
from zrun.state.data.loader_parts import length_of
from zrun.state.loaders.saved_workers import is_running
from zrun.watch.objects.global_states import preserve_states


class UnreadLoaders:
    """The loaders with persistent workers that exist but are unused at the loop's start, apart from `own`.

    One that the set-up has used, or that the loop creates for each evaluation, behaves the same after a restart.
    """

    def __init__(self, own: Any) -> None:
        idle_loaders = (loader for loader in _find_persistent_loaders() if not is_running(loader))
        self._loaders = weakref.WeakKeyDictionary(
            {loader: _describe(loader) for loader in idle_loaders if loader is not own}
        )

    def running(self) -> list[str]:
        """Describe the loaders whose workers are running."""
        return sorted(description for loader, description in self._loaders.items() if is_running(loader))

    def start(self, running: list[str]) -> None:
        """Start the workers of the described loaders, without drawing from the script's generators."""
        for loader, description in list(self._loaders.items()):
            if description in running and not is_running(loader) and patches.is_on("session-loader"):
                with preserve_states():
                    passes.start_workers(loader)


def _find_persistent_loaders() -> list[Any]:
    """Search the heap. A subclass with its own `__iter__` is left out, since starting it may have other effects."""
    classes: list[Any] = [DataLoader]
    # The list grows during the loop, and so comes to hold all subclasses. Each instance refers to its class.
    for loader_class in classes:
        classes += [
            subclass
            for subclass in loader_class.__subclasses__()
            if subclass.__iter__ is DataLoader.__iter__ and subclass.__hash__ is not None
        ]
    loaders = (referrer for referrer in gc.get_referrers(*classes) if type(referrer) in classes)
    return [loader for loader in loaders if getattr(loader, "persistent_workers", False)]


def _describe(loader: Any) -> str:
    """Return a text by which a restarted script's loader is recognized."""
    parts = (loader.dataset, loader.sampler, loader.batch_sampler)
    kinds = " ".join(type(part).__qualname__ for part in parts)
    return f"{kinds} {length_of(loader.dataset)} {loader.batch_size} {loader.num_workers}"
