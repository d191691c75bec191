"""Examines the DataLoader that a script passes to Session.

A resume must return to a batch in the middle of an epoch. With an ordinary DataLoader, zrun drops the indices of the
earlier batches, and reads nothing. Any other loader has to be treated as a stream. This module tells the two apart.
"""

from typing import Any, Final

from torch.utils.data import DataLoader, IterableDataset

from zrun.core.errors import UsageError
from zrun.state.data import loader_parts
from zrun.state.data.sampler_state import has_state_dict, inner_streams

_KNOWN_LOADERS: Final = ("torch.", "torchdata.")


class ScriptLoader:
    """The parts and the properties of one loader. Raises UsageError if a Session cannot resume it."""

    def __init__(self, loader: Any) -> None:
        self.loader = loader
        self.wrapper_chain = loader_parts.wrapper_chain_of(loader)
        """The script's loader and those that it wraps, from the outside in."""
        if not self.wrapper_chain:
            raise UsageError(
                f"data is a {type(loader).__qualname__}",
                "pass a DataLoader or a zrun.worker.Loader, or omit data and restore its position yourself",
            )
        inner = self.wrapper_chain[-1]
        if not getattr(inner, "in_order", True):
            raise UsageError("in_order=False is not supported", "remove it: exact resume requires a fixed batch order")

        self.base_loader = base = loader_parts.unwrap(loader)
        """The innermost loader, or if Accelerate has prepared that, the DataLoader inside it."""
        is_dataloader = isinstance(base, DataLoader)
        self.dataset: Any = base.dataset if is_dataloader else base
        self.is_iterable = isinstance(self.dataset, IterableDataset)
        self.sampler = self.dataset if self.is_iterable else getattr(base, loader_parts.sampler_attribute(base))
        """What decides the order of the samples: the sampler or batch sampler, or else the iterable dataset itself."""

        self.is_stateful = base is loader and has_state_dict(loader) and has_state_dict(self.dataset)
        """Whether the loader saves its dataset's state, as torchdata's StatefulDataLoader does. Reads may change it."""
        self.overrides_iter = is_dataloader and not type(base).__iter__.__module__.startswith(_KNOWN_LOADERS)
        """Whether a subclass has its own `__iter__`, whose batches need not follow the sampler."""
        needs_reading = self.is_iterable or self.is_stateful or self.overrides_iter
        self.can_skip_by_index = self._follows_sampler(inner) and not needs_reading
        """Whether batches can be skipped by their indices."""

    def _follows_sampler(self, inner: Any) -> bool:
        """Return whether the script gets one batch for each that the sampler yields."""
        if loader_parts.length_of(self.loader) not in (None, loader_parts.length_of(inner)):
            return False  # a wrapper regroups the batches
        if inner is self.base_loader:
            return True
        # `inner` is one of Accelerate's loaders. Of those, only a DataLoaderShard that skips nothing qualifies.
        return type(inner).__name__ == "DataLoaderShard" and not getattr(inner, "skip_batches", 0)

    def fingerprint(self) -> str:
        """Return a name for the data, by which a resume notices that it has got other data."""
        own_fingerprint = getattr(self.dataset, "fingerprint", None)
        kind = type(self.dataset)
        size = "stream" if self.is_iterable else loader_parts.length_of(self.dataset)
        if callable(own_fingerprint):
            return str(own_fingerprint())
        return f"{kind.__module__}.{kind.__qualname__}:{size}"

    def set_epoch(self, epoch: int) -> None:
        """Call `set_epoch` on every loader, sampler and dataset that has it."""
        owners = list(self.wrapper_chain)
        # The list grows during the loop, so that it reaches nested samplers and datasets.
        for owner in owners:
            nested_parts = [getattr(owner, name, None) for name in ("batch_sampler", "sampler", "dataset")]
            # An object with `set_epoch` is trusted to pass the epoch on to the iterable datasets that it holds. For any
            # other, such as a ChainDataset, look for them in all its attributes.
            if not hasattr(owner, "set_epoch"):
                nested_parts += [stream for name, stream in inner_streams(owner).items() if name != "dataset"]
            owners += [part for part in nested_parts if part is not None and all(part is not known for known in owners)]
            if callable(getattr(owner, "set_epoch", None)):
                owner.set_epoch(epoch)
