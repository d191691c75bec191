"""Makes one iteration over a script's DataLoader take its indices from zrun, and leaves the loader as it was."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from zrun.core.hooks.patches import require
from zrun.state.data.seeding import init_worker


@contextmanager
def sampling_with(loader: Any, name: str, iterate: Callable[[], Iterator[Any]]) -> Iterator[None]:
    """Replace the indices of an iteration that starts in this block. A later evaluation is unaffected.

    `name` is the attribute from which the loader takes them: "sampler" or "batch_sampler". Workers that start here also
    run `init_worker`, which finds their random generators so that they can be seeded.
    """
    patches = require("session-loader")
    sampler = getattr(loader, name)
    proxy = _SamplerProxy(sampler, iterate)

    def give_persistent_workers(indices: Any) -> None:
        """Set the sampler of the persistent workers' iterator, which outlives the block and may be created in it."""
        if getattr(loader, "_iterator", None) is not None:
            patches.replace("_BaseDataLoaderIter._index_sampler", lambda _: indices, on=loader._iterator)  # noqa: SLF001

    try:
        patches.replace(f"DataLoader.{name}", lambda _: proxy, on=loader)
        patches.replace(
            "DataLoader.worker_init_fn",
            lambda script_init: partial(init_worker, script_init, loader.collate_fn),
            on=loader,
        )
        give_persistent_workers(proxy)
        yield
    finally:
        try:
            patches.remove()
        finally:
            # An iterator that was created in the block still has the proxy.
            give_persistent_workers(sampler)


class _SamplerProxy:
    """Behaves like `sampler`, but takes its indices from `iterate`."""

    def __init__(self, sampler: Any, iterate: Callable[[], Iterator[Any]]) -> None:
        self._wrapped = sampler
        self._iterate = iterate

    def __iter__(self) -> Iterator[Any]:
        return self._iterate()

    def __len__(self) -> int:
        return len(self._wrapped)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped, name)
