"""Saves and loads the position of a streamed dataset inside a DataLoader's worker, which has its own copy of it.

A *mark* is the state of a stream after some batch, and has one *part* from each worker. `WorkerData.take_state` returns
this worker's part, and `SeekingInit` loads it in a resume. For a map-style dataset, this module only notices counters
that change.

worker_reports.py calls it, and carries its results to the rank.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from torch.utils.data import IterableDataset, get_worker_info

from zrun.state.data.walker import attributes_of
from zrun.state.data.worker_generators import States
from zrun.state.marks import stream_state
from zrun.state.marks.dataset_attributes import nested_datasets
from zrun.state.marks.stream_state import StreamState, TakenState


class TakeState:
    """Asks a worker for the state of its stream before its next batch."""


@dataclass
class SeekingInit:
    """A `worker_init_fn` that loads the worker's part of a mark after the script's own, and so before `__iter__`."""

    original: Callable[[int], None] | None
    parts: list[dict[str, Any]]
    loaded: tuple[StreamState, dict[str, Any]] | None = None

    def __call__(self, worker: int) -> None:
        if self.original is not None:
            self.original(worker)
        info: Any = get_worker_info()
        for part in self.parts:
            if part["worker"] == worker:
                state = StreamState(stream_state.find_owner(info.dataset), stream_state.DATASET_MIB)
                state.load(part)
                state.loaded()
                self.loaded = (state, part)


class WorkerData:
    """A worker's copy of the dataset. Create it before the worker's first batch, with its `generators`."""

    def __init__(self, info: Any, seeking: SeekingInit | None, generators: Mapping[str, Any]) -> None:
        self.drawn: set[str] = set()
        """The names of the generators that are no longer as a new worker has them."""
        self._info = info
        self._state: StreamState | None = None
        self._numbers: dict[str, int] = {}

        if seeking is not None and seeking.loaded is not None:
            self._state, part = seeking.loaded
            self.drawn = stream_state.restore_generators(part, generators)
        elif isinstance(info.dataset, IterableDataset) and (owner := stream_state.find_owner(info.dataset)) is not None:
            self._state = StreamState(owner, stream_state.DATASET_MIB)

    def take_state(self, generators: States) -> TakenState:
        assert self._state is not None
        taken = self._state.take({name: state for name, state in generators.items() if name in self.drawn})
        if taken.part is not None:
            taken.part["worker"] = self._info.id
        return taken

    def end_pass(self) -> None:
        if self._state is not None:
            self._state.end_pass()

    def changed_counters(self) -> list[str]:
        """Return the integers of a map-style dataset that have changed since the last call. No resume restores them."""
        if isinstance(self._info.dataset, IterableDataset):
            return []
        before = self._numbers
        self._numbers = {
            f"{type(dataset).__name__}.{name}": value
            for dataset in nested_datasets(self._info.dataset)
            for name, value in attributes_of(dataset).items()
            if type(value) is int
        }
        return [name for name, value in self._numbers.items() if before.get(name, value) != value]
