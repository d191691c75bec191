"""Tells a generator's state that is only put back from one that the script restores from its checkpoint."""

import sys
from collections import deque
from typing import Final, NamedTuple

MAX_READS: Final = 1024
"""The state of an older read counts as a saved one, so its generator is left alone."""


class _StateRead(NamedTuple):
    state: object
    contents: list[int]
    """The hashes of the state's tensors that have not been put back yet."""


class ReadStates:
    """The latest states that this process has got from its generators.

    `fork_rng` and activation checkpointing put back the object that they have read, but torch.compile a copy of it.
    A saved state may be equal to one that was read too, so each read accounts for only one copy. Python's and NumPy's
    states count only as objects: a training often draws nothing from them, and zrun reads them itself.
    """

    def __init__(self) -> None:
        self._reads: deque[_StateRead] = deque(maxlen=MAX_READS)

    def add(self, state: object) -> None:
        self._reads.appendleft(_StateRead(state, _hash_tensors(state)))

    def put_back(self, state: object) -> bool:
        """Note that a generator gets `state`, and return whether that comes from a read."""
        reads = tuple(self._reads)  # another thread may add one
        if read := next((read for read in reads if read.state is state), None):
            read.contents.clear()
            return True
        contents = _hash_tensors(state)
        if contents and (read := next((read for read in reads if read.contents == contents), None)):
            read.contents.clear()
            self._reads.appendleft(_StateRead(state, []))  # the same copy may be set again, as through nested hooks
            return True
        return False

    def clear(self) -> None:
        self._reads.clear()


def _hash_tensors(state: object) -> list[int]:
    """Hash a state of torch, which is a tensor or a list with one for each device. Any other state gives no hash."""
    tensor_class = getattr(sys.modules.get("torch"), "Tensor", ())
    parts = state if isinstance(state, list) else [state]
    return [hash(bytes(part.tolist())) for part in parts if isinstance(part, tensor_class)]
