"""Saves what a training keeps in attributes, such as counters, buffered batches and averaged weights.

Each attribute gets a fingerprint when training begins. From its first change on it is saved, or else reported. What
stays unchanged, such as a vocabulary or a large frozen model, is left to the restarted script.
"""

import re
from collections import deque
from collections.abc import Callable, Mapping
from copy import copy, deepcopy
from itertools import chain, repeat
from typing import Any, Final

import torch
from torch import nn

from zrun.core.errors import CheckpointError
from zrun.data import generators
from zrun.data.digests import is_array, is_dense
from zrun.integrations.resume import attributes
from zrun.integrations.resume.attributes import MAX_VALUES, SELF, Attributes, is_stateful
from zrun.integrations.resume.model_changes import NOT_RESTORED
from zrun.integrations.resume.reading import generator_state
from zrun.state.tensors.byte_view import dtype_name
from zrun.state.tensors.shards import address, is_sharded
from zrun.state.tensors.values import encode
from zrun.worker.audit.findings import Finding, Risk
from zrun.worker.rank.context import current_rank

MAX_TENSORS: Final = 4096
_SMALL_BYTES: Final = 16 << 20
"""Smaller tensors are saved even if they never change, because the script may not have seeded them."""
_TOO_LONG: Final = f"has more than {MAX_VALUES} values or {MAX_TENSORS} tensors"
_ABSENT: Final = "it does not exist when training begins"
_HINT: Final = (
    "Create objects before the first step, and keep their state in numbers, strings, tensors and containers of these. "
    "If it does not carry over between steps, list its name in the class attribute zrun_transient."
)


class Holdings:
    """An extra for `found`. Checkpoints store the name of this class.

    The hooks for the start of training and of an epoch run again after a resume, create objects and reset values. So
    loading only keeps the state, and the driver calls `apply` after each of them.

    If the framework's checkpoint restores something that cannot be saved here, that is an `obstacle`, and from the
    first epoch on `state_dict` raises CheckpointError. `restores_state_dicts`: that includes the owners' state_dict().
    Unchanged tensors of the owner named `data` are never saved, because they may be this rank's part of the data.
    """

    def __init__(self, found: Attributes, *, data: str = "", restores_state_dicts: bool = False) -> None:
        self.obstacle: str | None = None
        self.restored: dict[str, Any] = {}
        """By `owner.attribute`: a `state`, a `module`, a `generator`, any other value as `tensors`, or `omitted`."""
        self._found, self._restores_state_dicts = found, restores_state_dicts
        self._initial: dict[str, tuple[type, Any]] = {}
        self._changed: set[str] = set()
        self._created: set[str] = set()
        """What a start hook has created, and cannot be saved. It is no loss if the hook creates it again."""
        self._training = False
        self._begin(lambda path, tensors: _is_small(tensors) and not path.startswith(f"{data}."), by_hook=False)

    def training_began(self) -> None:
        """Call if the start hooks have seen restored weights. The plain values that they set are left to them."""
        self._begin(lambda _, tensors: bool(tensors))

    def epoch_began(self) -> None:
        if not self._training:
            self._training = True
            self._begin(lambda *_: True)

    def _begin(self, saves: Callable[[str, list[torch.Tensor]], bool], *, by_hook: bool = True) -> None:
        """Take new fingerprints. `saves` decides whether a value that is new since the last ones is saved."""
        found = self._found
        for path, (owner, key, value) in found.find()[1].items():
            if self._initial.get(path) == (now := (type(value), found.fingerprint(value))):
                continue
            self._initial[path] = now
            leaves = _leaves(found.tensors_of(value) if isinstance(value, nn.Module) else value)
            wanted = saves(path, [one for one in leaves if isinstance(one, torch.Tensor) and not found.is_known(one)])
            if is_stateful(value) or generator_state(value) is not None:
                self._changed.add(path)
            elif wanted or by_hook or key in found.loaded:
                try:
                    self._hold(key, value)
                    self._changed |= {path} if wanted else set()
                except CheckpointError as error:
                    self._created |= {path} if by_hook else set()
                    if key in found.loaded and not (callable(value) or found.is_owner(value)):
                        self._report(path, owner, key, str(error))

    # Saving

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = {}
        exported: set[int] = set()
        for path, (owner, key, value) in self._found.find()[1].items():
            initial = self._initial.get(path, (None, None))
            if path not in self._changed and initial == (type(value), self._found.fingerprint(value)):
                state |= {path: {"omitted": ""}} if path in self._created else {}
                continue
            self._changed.add(path)  # even if it returns to its first value
            try:
                held, tensors = self._hold(key, value, exists=initial[0] is type(value))
            except CheckpointError as error:
                state[path] = {"omitted": str(error)}
                self._report(path, owner, key, str(error))
                continue
            addresses = set(map(address, tensors))
            if held.get("state") or ("state" not in held and not (addresses and addresses <= exported)):
                state[path] = held | {"on_cpu": [one.is_cpu for one in tensors]}
            exported |= addresses - {0} if "state" in held else set()
        if self.obstacle is not None and self._training:
            raise CheckpointError(self.obstacle)
        return state

    def _hold(self, key: str, value: Any, *, exists: bool = True) -> tuple[dict[str, Any], list[torch.Tensor]]:
        """Return what to save, and its tensors, or raise CheckpointError. An object is restored only if it `exists`."""
        where, tensors = "state_dict()" if key == SELF else key, dict[str, torch.Tensor]()
        try:
            if isinstance(value, nn.Module):
                form, content = "module", self._found.tensors_of(value)
            elif is_stateful(value):
                form, content = "state", value.state_dict()
            else:
                state = generator_state(value)
                form, content = ("tensors", value) if state is None else ("generator", state)
            if short := form != "tensors" or bool(_leaves(value)):
                encode(content, where, tensors)
        except Exception as error:  # also from a state_dict() of the script; the rest is still worth saving
            own = isinstance(error, CheckpointError)
            raise CheckpointError(str(error) if own else f"{where}: {type(error).__name__}: {error}") from None
        if not short or (form == "tensors" and len(tensors) > MAX_TENSORS):
            raise CheckpointError(f"{where} {_TOO_LONG}")
        if form != "tensors" and not exists:
            raise CheckpointError(f"{where} is created after the first step")
        for name, tensor in tensors.items():
            if not (dtype_name(tensor.dtype, name) and (is_dense(tensor) or is_sharded(tensor))):
                raise CheckpointError(f"{name} is not a dense tensor")
        return {form: content}, list(tensors.values())

    def _report(self, path: str, owner: Any, key: str, reason: str) -> None:
        label, keys = type(owner).__name__, re.findall(r"\.(\w+)", path)
        if self._restores_state_dicts if key == SELF else not self._found.loaded.isdisjoint(keys):
            self.obstacle = f"{label}.{reason}, and the framework's checkpoint restores it"
        elif self._training and key not in self._found.names(owner).framework:
            what = f"{label}.{'state_dict()' if key == SELF else key} changed during training but is not saved"
            Finding(Risk.STATE_NOT_SAVED, what, f"{label}.{reason}. {_HINT}").report(current_rank())

    # Restoring

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.restored = state

    def apply(self, *, final: bool, quiet: bool = False) -> None:
        """Put the restored state into the attributes. The `final` call reports what does not fit, unless `quiet`."""
        owners, problems, filled = self._found.find()[0] if self.restored else {}, {}, set[int]()
        records = [(path, *path.rpartition(".")[::2], held) for path, held in self.restored.items()]
        # A flag or a counter may say that an object exists. If it does not, its owner has to start over.
        missing = {name: path for path, name, _, held in records if self._is_missing(path, held)}
        for path, name, key, held in sorted(records, key=lambda record: record[2] == SELF):
            if name in missing and "tensors" in held and not attributes.holds_tensors(held["tensors"]):
                problems[missing[name]] = "it cannot be saved, so the plain values of its owner start over too"
            elif held.get("omitted") or name not in owners:
                problems.setdefault(path, held.get("omitted") or _ABSENT)
            elif "omitted" not in held:
                try:
                    self._put(owners[name], key, deepcopy(held) if "state" in held and not final else held, filled)
                    self._changed.add(path)
                except Exception as error:  # also from a load_state_dict() of the script
                    problems[path] = str(error)
        if final:
            self.restored = {}
            for path, problem in () if quiet else problems.items():
                current_rank().report_risk(NOT_RESTORED, f"{path} was not restored: {problem}", _HINT)

    def _is_missing(self, path: str, held: Mapping[str, Any]) -> bool:
        """A history is not, because it only begins again. Nor is what this attempt has set up."""
        set_up = path in self._created or path in self._changed
        return "omitted" in held and not (set_up or held["omitted"].endswith(_TOO_LONG))

    def _put(self, owner: Any, key: str, held: Mapping[str, Any], filled: set[int]) -> None:
        live = owner if key == SELF else vars(owner).get(key, self._found.names(owner).shared.get(key))
        if "tensors" in held:
            tensors: dict[str, torch.Tensor] = {}
            encode(held["tensors"], key, tensors)
            flags = held["on_cpu"] if isinstance(held["on_cpu"], list) else repeat(held["on_cpu"])  # formerly one
            on_cpu = {id(one) for one, flag in zip(tensors.values(), flags, strict=False) if flag}
            vars(owner)[key] = self._merged(live, held["tensors"], on_cpu, filled)
        elif live is None:
            raise CheckpointError(_ABSENT)
        elif "state" in held:
            live.load_state_dict(held["state"])
        elif "generator" in held:
            generators.set_state(live, held["generator"])
        else:
            tensors = self._found.tensors_of(live)
            for name, saved in held["module"].items():
                tensors[name].detach().copy_(saved)

    def _merged(self, live: Any, saved: Any, on_cpu: set[int], filled: set[int]) -> Any:
        """Return a copy of `saved`, made in `live` as far as that fits: the script may refer to it elsewhere."""
        if isinstance(saved, dict):
            before = live if isinstance(live, dict) else {}
            items = {key: self._merged(before.get(key), one, on_cpu, filled) for key, one in saved.items()}
            (target := live if before is live else copy(saved)).clear()
            target.update(items)
            return target
        if type(saved) in {list, deque, tuple}:
            pairs = zip(chain(live if type(live) is type(saved) else (), repeat(None)), saved, strict=False)
            values = [self._merged(*pair, on_cpu, filled) for pair in pairs]
            if isinstance(saved, tuple):
                return tuple(values)
            (sequence := live if type(live) is type(saved) else copy(saved)).clear()
            sequence.extend(values)
            return sequence
        if (
            is_array(saved)
            and is_array(live)
            and live.flags.writeable
            and (live.shape, live.dtype) == (saved.shape, saved.dtype)
        ):
            live[...] = saved
            return live
        if not isinstance(saved, torch.Tensor):
            return copy(saved)
        if not isinstance(live, torch.Tensor) or (live.shape, live.dtype) != (saved.shape, saved.dtype):
            return saved.to("cpu" if id(saved) in on_cpu else self._found.device, copy=True)
        if id(live) in filled or self._found.is_known(live) or live.is_inference() or 0 in live.stride():
            own = saved.to(live.device, copy=True)  # `live` must not be written
            return live if address(live) and torch.equal(live, own) else own
        filled.add(id(live))
        live.detach().copy_(saved)
        return live


def _is_small(tensors: list[torch.Tensor]) -> bool:
    """Shards count as small, because a checkpoint needs those of all ranks or of none."""
    return any(map(is_sharded, tensors)) or 0 < sum(one.nbytes for one in tensors if is_dense(one)) <= _SMALL_BYTES


def _leaves(value: Any) -> list[Any]:
    """The value and everything inside it, or nothing if that is too much."""
    values = [value]
    for one in values:  # grows during the iteration
        if isinstance(one, attributes.CONTAINERS):
            if len(values) + len(one) > MAX_VALUES:
                return []
            values += one.values() if isinstance(one, dict) else one
    return values
