"""Calls the state_dict() and load_state_dict() of a stream or loader, in the rank or in a loader worker.

Each process that reads the stream adds one part to a mark:

    "state"        the result of state_dict(), packed into a string
    "generators"   the states of the process's random generators, packed likewise
    "changed"      `[path, name]` of each attribute that reading has changed
"""

import time
from collections.abc import Mapping
from contextlib import nullcontext
from typing import Any, Final, NamedTuple

import torch.distributed as dist
from torch.utils._python_dispatch import TorchDispatchMode

from zrun.core.diagnosis.script_errors import is_for_script
from zrun.core.errors import CheckpointError
from zrun.core.guard import summarize
from zrun.state.data import worker_generators
from zrun.state.data.sampler_state import has_state_dict, inner_streams
from zrun.state.data.worker_generators import State, States
from zrun.state.marks import packing
from zrun.watch.objects.digests import SCALARS
from zrun.watch.objects.global_states import preserve_states

DATASET_MIB: Final = 8
LOADER_MIB: Final = 64
"""The size limits for the state of a dataset and of a loader. A loader's state includes those of all its workers."""
_ABSENT: Final = object()


class TakenState(NamedTuple):
    """The result of one call of state_dict(). It has either a `part` of a mark, or an `obstacle`."""

    part: dict[str, Any] | None
    obstacle: str = ""
    """Why the state cannot be saved, such as "MyStream.state_dict() returns more than 8 MiB"."""
    cost_s: float = 0.0


def find_owner(dataset: Any) -> Any:
    """Return the object that has a stream's state, or None.

    Accelerate's IterableDatasetShard holds no samples between batches, so the state of the stream inside it is enough.
    """
    kind = type(dataset)
    if (kind.__module__, kind.__name__) == ("accelerate.data_loader", "IterableDatasetShard"):
        dataset = dataset.dataset
    return dataset if has_state_dict(dataset) else None


def nested_streams(owner: Any) -> dict[str, Any]:
    """Return the owner and the streams inside it, by their path."""
    streams = [("", owner)]
    known_ids = {id(owner)}
    for path, stream in streams:  # grows during the iteration
        for name, inner in inner_streams(stream).items():
            if id(inner) not in known_ids:
                known_ids.add(id(inner))
                streams.append((f"{path}.{name}", inner))
    return {path: stream for path, stream in streams if hasattr(stream, "__dict__")}


def restore_generators(part: Mapping[str, Any], generators: Mapping[str, Any]) -> set[str]:
    """Give the generators the states that they had at a mark, and return their names."""
    states = packing.unpack(part["generators"])
    for name in states.keys() & generators.keys():
        worker_generators.write(generators[name], State(*states[name]))
    return set(states)


class StreamState:
    """Takes and loads the state of one stream or loader, the `owner`, in one process.

    Many streams, Hugging Face's among them, keep a loaded state as the start of *every* later pass. After a resume at
    sample 500, each later epoch would then begin at 500. So `end_pass` undoes the load: an attribute that the load has
    set, and that reading never changes, gets its earlier scalar value back, or is removed if it had none.

        saving      take, take, ..., end_pass
        resuming    load, [create the iterator], note_loaded_attributes, take, ..., end_pass
    """

    def __init__(self, owner: Any, limit_mib: int) -> None:
        self._owner = owner
        self._limit_mib = limit_mib
        self._streams = nested_streams(owner)
        self._baseline = self._attributes()
        """What `_changes` compares with. It is renewed around a load, to tell its changes from those of reading."""
        self._changed_by_reads: set[tuple[str, str]] = set()
        self._before_load: dict[tuple[str, str], Any] = {}
        """The earlier value of each attribute that the load has set. Keys are (stream's path, attribute's name)."""

    def _attributes(self) -> dict[tuple[str, str], Any]:
        """Return the scalars, and a stand-in for each other value, which must not be kept alive."""
        attributes = {}
        for path, stream in self._streams.items():
            for name, value in tuple(vars(stream).items()):
                attributes[path, name] = value if type(value) in SCALARS else (id(value),)
        return attributes

    def _changes(self) -> set[tuple[str, str]]:
        return {key for key, value in self._attributes().items() if value != self._baseline.get(key, _ABSENT)}

    def take(self, generators: States) -> TakenState:
        """Return the state with those of the `generators`."""
        began_at = time.perf_counter()
        method = f"{type(self._owner).__name__}.state_dict()"
        try:
            # The script has not asked for this call, so it must not advance the global random generators.
            with preserve_states(), _NoCollectives() if dist.is_initialized() else nullcontext():
                state = self._owner.state_dict()
            if not packing.fits(state, self._limit_mib << 20):
                return TakenState(None, f"{method} returns more than {self._limit_mib} MiB")
            text = packing.pack(state)
        except CheckpointError:
            return TakenState(None, f"{method} returns objects other than containers, numbers, strings and tensors")
        except Exception as error:
            if is_for_script(error):  # raised by the script's signal handler, for example
                raise
            return TakenState(None, f"{method} raised {summarize(error)}")

        self._changed_by_reads |= self._changes()
        part = {
            "state": text,
            "generators": packing.pack({name: list(state) for name, state in generators.items()}),
            "changed": sorted(map(list, self._changed_by_reads)),
        }
        return TakenState(part, cost_s=time.perf_counter() - began_at)

    def load(self, part: Mapping[str, Any]) -> None:
        """Load a part that `take` has returned. Raises whatever the owner's load_state_dict() raises."""
        self._changed_by_reads |= {(path, name) for path, name in part["changed"]}
        self._baseline = self._attributes()
        self._owner.load_state_dict(packing.unpack(part["state"]))

    def note_loaded_attributes(self) -> None:
        """Note what the load has changed. A loader may pass the state on to its dataset only in `__iter__`."""
        self._before_load = {key: self._baseline.get(key, _ABSENT) for key in self._changes()}
        self._baseline = self._attributes()

    def end_pass(self) -> None:
        """Remove what a load has left behind."""
        self._changed_by_reads |= self._changes()
        for (path, name), value in self._before_load.items():
            if (path, name) in self._changed_by_reads:
                continue
            if value is _ABSENT:
                vars(self._streams[path]).pop(name, None)
            elif type(value) in SCALARS:  # of any other value only the id was kept, so the loaded one stays
                vars(self._streams[path])[name] = value

        self._before_load = {}
        self._baseline = self._attributes()


class _NoCollectives(TorchDispatchMode):
    """Makes collectives raise. The ranks call state_dict() at different times, so a collective in it would hang."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]

    def __torch_dispatch__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if "c10d" in func.namespace:
            raise RuntimeError("zrun calls it on one rank at a time, so it cannot use collectives")
        return func(*args, **(kwargs or {}))
