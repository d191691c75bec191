"""Exchanges small JSON values among all ranks over a dedicated gloo group.

Values travel as uint8 tensors, because object collectives need NumPy and pickle. A single rank sends nothing.
"""

import ctypes
import json
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, Final

import torch
import torch.distributed as dist

from zrun.core.errors import CheckpointError
from zrun.core.ipc.group_position import BACKGROUND
from zrun.state.tensors.byte_view import view_of

_TIMEOUT_S: Final = 7200.0
"""The timeout of these collectives. The watchdog detects a hang sooner."""
_leaked: Final[set[int]] = set()


def leak_group(group: Any) -> None:
    """Keep a group's memory until the process ends.

    torch 2.13 deadlocks when the last owner of a gloo group lets go of it with the GIL held: its destructor joins
    gloo's threads, while one of them waits for the GIL to drop a tensor.
    """
    if group is not None and id(group) not in _leaked:
        _leaked.add(id(group))
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(group))


class Consensus:
    """Collectives on JSON values. All ranks must create it and call its methods in the same order.

    Methods raise RuntimeError if a peer dies. An instance created with `background` must be used only outside the
    training thread.
    """

    def __init__(self, rank: int, world_size: int, *, background: bool = False) -> None:
        self.rank = rank
        self.world_size = world_size
        self._group: Any = None
        if world_size > 1:
            if not dist.is_initialized():
                raise CheckpointError(f"{world_size} ranks cannot checkpoint before torch.distributed is initialized")
            self._group = dist.new_group(
                backend="gloo",
                timeout=timedelta(seconds=_TIMEOUT_S),
                group_desc=BACKGROUND if background else "zrun: agreement",
            )
            leak_group(self._group)

    def gather(self, value: Any) -> list[Any]:
        """Every rank's value, by rank, on every rank."""
        return self._gather(value, everywhere=True)

    def gather_on_rank_zero(self, value: Any) -> list[Any]:
        """Every rank's value on rank 0, and a None for each rank elsewhere. Use it for large values."""
        return self._gather(value, everywhere=False)

    def _gather(self, value: Any, *, everywhere: bool) -> list[Any]:
        text = json.dumps(value, separators=(",", ":")).encode()
        if self.world_size == 1:
            return [json.loads(text)]
        longest = max(sizes := self.numbers(len(text)))
        mine = torch.zeros(longest, dtype=torch.uint8, device="cpu")
        view_of(mine)[: len(text)] = text
        if self.rank and not everywhere:
            dist.gather(mine, dst=0, group=self._group)
            return [None] * self.world_size
        theirs = [torch.zeros(longest, dtype=torch.uint8, device="cpu") for _ in range(self.world_size)]
        if everywhere:
            dist.all_gather(theirs, mine, group=self._group)
        else:
            dist.gather(mine, theirs, dst=0, group=self._group)
        return [json.loads(bytes(view_of(tensor)[:size])) for tensor, size in zip(theirs, sizes, strict=True)]

    def numbers(self, number: int) -> list[int]:
        """Gather one 63-bit integer per rank, in a single collective."""
        if self.world_size == 1:
            return [number]
        theirs = [torch.zeros(1, dtype=torch.int64, device="cpu") for _ in range(self.world_size)]
        dist.all_gather(theirs, torch.tensor([number], dtype=torch.int64, device="cpu"), group=self._group)
        return [int(one) for one in theirs]

    def largest(self, values: Sequence[float]) -> list[float]:
        """The element-wise maximum over all ranks, in one collective."""
        result = torch.tensor(values, dtype=torch.float64, device="cpu")
        if self.world_size > 1:
            dist.all_reduce(result, dist.ReduceOp.MAX, group=self._group)
        return list(result.tolist())

    def broadcast_from_rank_zero(self, value: Any) -> Any:
        """Rank 0's value on every rank; what the others pass is ignored."""
        return self.gather(value if self.rank == 0 else None)[0]

    def problems(self, problem: str | None) -> dict[int, str]:
        """Gather the error messages by rank. The result is empty if no rank has one."""
        return {rank: text for rank, text in enumerate(self.gather(problem)) if text is not None}
