"""Gives an attribute a *fingerprint*: a small value that changes when the attribute does.

An object of another library, such as a `queue.Queue`, may be impossible to save. It is *watched* nonetheless: its
public values are fingerprinted, so that a change can be reported.
"""

import io
from collections.abc import Iterator
from contextlib import suppress
from types import FunctionType
from typing import Any, Final, Protocol
from zlib import crc32

import torch
from torch import nn

from zrun.state.attributes.class_names import FRAMEWORKS, package_of
from zrun.state.data.object_access import attributes_of, items_of, members_of
from zrun.state.data.walker import CONTAINERS, Walker, is_random_generator, is_walkable
from zrun.watch.objects import digests
from zrun.watch.process.own_modules import is_user_module

_SERVICES: Final = frozenset(
    {"logging", "loguru", "structlog", "tqdm", "rich", "io", "_io", "tempfile", "csv", "_csv", "gzip", "codecs"}
    | {"threading", "_thread", "concurrent", "socket", "subprocess", "requests", "httpx", "fsspec", "psutil"}
    | {"wandb", "mlflow", "tensorboard", "tensorboardX", "comet_ml", "neptune", "clearml", "swanlab", "aim", "trackio"}
    | {"tokenizers", "datasets", "evaluate", "huggingface_hub", "vllm", "matplotlib", "omegaconf", "codecarbon"}
    | {"albumentations", "monai"}
)
"""The packages whose objects write output, talk to a service, hold constants or belong to the data. None is watched."""
_SAMPLED_TENSORS: Final = 256
"""The most tensors to fingerprint in one container. Reading a tensor may wait for the device."""
_MAX_BUFFER_BYTES: Final = 4 << 20


class Rules(Protocol):
    """What the caller knows about the training. `is_script` tells the user's classes from those of libraries."""

    def is_saved_elsewhere(self, value: Any) -> bool:
        """Whether another part of zrun saves the value, so that its changes do not matter here."""

    def is_script(self, kind: type) -> bool: ...

    def tensors_of(self, module: nn.Module) -> dict[str, torch.Tensor]: ...


class Fingerprinter(Walker):
    """`Walker.fingerprint` descends into containers, and calls the overrides `sample`, `of_tensor` and `of_object`.

    `budget` is how many values may still be examined, and `nesting` how many levels.
    """

    def __init__(self, rules: Rules) -> None:
        super().__init__()
        self._rules = rules

    def sample(self, container: Any, budget: int) -> list[tuple[Any, Any]]:
        """Return the (key, item) pairs of a container to fingerprint.

        Tensors are costly to read, so fewer items are taken from a container of them. Its first leaf decides that.
        """
        first_leaf = None
        if container:
            _, first_item = items_of(container, 1)[0]
            first_leaf = next(digests.leaves(first_item), None)
        return super().sample(container, min(budget, _SAMPLED_TENSORS) if torch.is_tensor(first_leaf) else budget)

    def of_tensor(self, tensor: torch.Tensor) -> Any:
        return None if self._rules.is_saved_elsewhere(tensor) else super().of_tensor(tensor)

    def of_object(self, value: Any, budget: int, nesting: int) -> Any:
        """Fingerprint a value that is neither a container nor a tensor. None means that its changes are ignored."""
        if self._rules.is_saved_elsewhere(value):
            return None
        if isinstance(value, nn.Module):
            return self.fingerprint(self._rules.tensors_of(value))

        # The base class tells which object this is, usually by its id, and so notices only that it was replaced.
        identity = super().of_object(value, budget, nesting)
        # That is enough for an object in `paths`: the walk has entered it, and fingerprints each attribute separately.
        # For a random generator, the base class has included the state. Once `nesting` is used up, deeper changes go
        # unnoticed.
        if id(value) in self.paths or is_random_generator(value) or not nesting:
            return identity

        is_iterator = isinstance(value, Iterator) and not isinstance(value, io.IOBase)
        if is_iterator and package_of(type(value)) not in _SERVICES:
            return object()  # its position cannot be seen, so return a fingerprint that equals no other
        try:
            return identity, self.fingerprint(self._watched_in(value), budget // 2, nesting - 1)
        except Exception:  # such as a proxy whose target is gone
            return identity

    def _watched_in(self, value: Any) -> Any:
        """Return the visible state of a value that the walk has not entered."""
        if isinstance(value, FunctionType):
            return members_of(value) if is_user_module(value.__module__ or "") else None
        if self._rules.is_script(type(value)):
            # An object with a state_dict() is saved through that method, so its attributes need no watching.
            return None if is_stateful(value) else attributes_of(value)
        if not is_watched(value):
            return None

        public = {}
        for name, member in attributes_of(value).items():
            if "cache" in name:  # a cache changes with use, and losing it does no harm
                continue
            # A `multiprocessing.Value` keeps its number in a private ctypes object, so those count as public.
            if name.startswith("_") and package_of(type(member)) != "ctypes":
                continue
            public[name] = member if _digest_of_buffer(member) is None else _digest_of_buffer(member)

        length = None
        with suppress(Exception):
            length = len(value)
        return _digest_of_buffer(value), length, public


def is_stateful(value: Any) -> bool:
    """Whether it is saved through its state_dict(). Data sets and loaders are not: reading restores their position."""
    kind = type(value)
    has_methods = hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict")
    return has_methods and not hasattr(kind, "__iter__") and not isinstance(value, nn.Module)


def is_watched(value: Any) -> bool:
    """Whether a change inside this object of another library would be a loss."""
    return isinstance(value, bytearray) or package_of(type(value)) not in FRAMEWORKS | _SERVICES


def _digest_of_buffer(value: Any) -> int | None:
    """Return a checksum of a buffer such as an `array.array`, the size of a large one, or None for any other value."""
    # `is_walkable` rules out plain values, such as numbers and strings.
    if is_walkable(value) and not isinstance(value, CONTAINERS):
        with suppress(TypeError, ValueError, BufferError), memoryview(value) as view:
            return crc32(view.tobytes()) if view.nbytes <= _MAX_BUFFER_BYTES else view.nbytes
    return None
