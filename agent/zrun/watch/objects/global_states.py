"""Reads and puts back the global generators of Python, torch (CPU) and, if the script has imported it, NumPy."""

import random
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch


def numpy_random() -> Any:
    """Return `numpy.random` if the script has imported NumPy.

    NumPy 2.4 imports the submodule lazily. Reading the attribute loads it, so that it is seeded before the first draw.
    """
    return getattr(sys.modules.get("numpy"), "random", None)


def device_generators() -> tuple[torch.Generator, ...]:
    """The default generators of the accelerator, if the script has initialized one."""
    # The third name is that of an out-of-tree backend, such as "npu".
    for kind in ("cuda", "xpu", torch._C._get_privateuse1_backend_name()):  # noqa: SLF001 - no public name
        module: Any = vars(torch).get(kind)
        if hasattr(module, "default_generators") and hasattr(module, "is_initialized") and module.is_initialized():
            return tuple(module.default_generators)
    return ()


class GlobalStates(NamedTuple):
    """The states of the global generators. `numpy` is None if NumPy was not imported."""

    python: Any
    torch: Any
    numpy: Any

    def apply(self) -> None:
        random.setstate(self.python)
        torch.default_generator.set_state(self.torch)
        if self.numpy is not None:
            numpy_random().set_state(self.numpy)


def current_states() -> GlobalStates:
    numpy = numpy_random()
    return GlobalStates(random.getstate(), torch.default_generator.get_state(), numpy and numpy.get_state())


@contextmanager
def preserve_states() -> Iterator[None]:
    """Restore the global generators when the block exits."""
    before = current_states()
    try:
        yield
    finally:
        before.apply()
