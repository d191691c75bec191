"""Saves and restores optimizer state by parameter name, so that it loads at another world size or strategy.

A save has *shards*, which are this rank's parts of named tensors, and JSON *values*, which refer to tensors by name:

    optimizer                           value: the class ("kind"), and each group's settings and parameter names
    optimizer/model/fc.weight           value: that parameter's entry in `optimizer.state`
    optimizer/model/fc.weight/exp_avg   shard: a tensor in that entry
    optimizer/shared                    value: the entries that belong to no parameter

ZeroRedundancyOptimizer has a local optimizer for its share of the parameters. The state comes from that optimizer, and
the hyperparameters from the outer groups, which the scheduler updates.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import torch
from torch.optim import Optimizer

from zrun.core.errors import CheckpointError
from zrun.restart.models.nested_optimizers import local_optimizer, with_nested
from zrun.state.tensors import placement
from zrun.state.tensors.optimizer_entries import Loading, StateAllocator, plain_entry, reserved_addresses
from zrun.state.tensors.reader import CheckpointReader
from zrun.state.tensors.values import decode, encode, flatten_into
from zrun.watch.objects.shards import Replication, Shard, is_sharded, make_shard

Groups = list[list[torch.Tensor]]
PARTITION_BOUND: Final = {"~partition": None}
"""Saved in place of a parameter's state that cannot be resharded.

DeepSpeed and FSDP1 optimize many parameters as one flat tensor. Only element-wise state can be split by parameter.
"""


class OptimizerState:
    """Saves and loads one optimizer.

    `parameters` has the parameters of all models by full name (`model/0.weight`). `initial_groups` has the optimizer's
    groups before training.

    PartitionedOptimizerState, the subclass for flat tensors, overrides helpers such as `_updated` and `_resolve`.
    """

    def __init__(
        self,
        name: str,
        optimizer: Optimizer,
        parameters: Mapping[str, torch.Tensor],
        copies: Callable[[str], Replication],
        initial_groups: Groups,
    ) -> None:
        self.name = name
        self.optimizer = optimizer
        self._parameters = parameters
        self._names = {id(parameter): name for name, parameter in parameters.items()}
        self._initial_groups = initial_groups
        self._copies = copies
        """Says, by a parameter's name, whether its state should be equal on all ranks."""
        self._local_optimizer = local_optimizer(optimizer)
        """The optimizer that holds the state. It is `optimizer` itself, except under ZeroRedundancyOptimizer."""
        self.tensors: dict[str, torch.Tensor] = {}
        """The per-parameter state tensors by name, after `save` or `load`."""

    def names(self) -> list[list[str]]:
        """Parameter names, group by group, in the optimizer's order."""
        return [[self._name(parameter) for parameter in group["params"]] for group in self.optimizer.param_groups]

    def initial_names(self) -> list[list[str]]:
        """Return `names` as it was before training, with "" for parameters that have since been removed."""
        self.names()  # raises CheckpointError for a trained parameter that is in no model
        return [[self._names.get(id(parameter), "") for parameter in group] for group in self._initial_groups]

    def _name(self, parameter: torch.Tensor) -> str:
        try:
            return self._names[id(parameter)]
        except KeyError:
            raise CheckpointError(
                f"{self.name} holds a parameter of shape {tuple(parameter.shape)} that is in no model of this Session",
                hint="pass every model that the optimizer updates to Session(model=...)",
            ) from None

    def _updated(self) -> Groups:
        """The tensors that this rank updates, group by group."""
        return get_groups(self._local_optimizer)

    def _resolve(self, names: Sequence[str]) -> list[torch.Tensor]:
        return [self._parameters[name] for name in names]

    def shared_state(self) -> dict[Any, Any]:
        """Entries of `optimizer.state` that belong to no parameter, such as a global step counter."""
        return {key: value for key, value in self._local_optimizer.state.items() if not isinstance(key, torch.Tensor)}

    # Saving

    def save(self, shards: list[Shard], values: dict[str, Any]) -> None:
        """Add the state's tensors to `shards` and everything else to `values`."""
        tensors: dict[str, torch.Tensor] = {}
        settings = encode_settings(self.name, self.optimizer.param_groups, tensors)
        group_names = self.names()
        groups = [{"settings": encoded, "names": names} for encoded, names in zip(settings, group_names, strict=True)]
        values[self.name] = {"kind": get_class_name(self.optimizer), "groups": groups}
        # If training has changed the groups, as by unfreezing a layer, `_regroup` needs to know how they began.
        if self._local_optimizer is self.optimizer and self.initial_names() != group_names:
            values[self.name]["began"] = self.initial_names()
        shards.extend(make_shard(name, tensor, Replication.OWN) for name, tensor in tensors.items())

        for parameter, state in self._local_optimizer.state.items():
            if isinstance(parameter, torch.Tensor):
                self._save_entry(parameter, state, shards, values)
        if shared := self.shared_state():
            flatten_into(f"{self.name}/shared", shared, shards, values)

    def _save_entry(self, parameter: torch.Tensor, state: Any, shards: list[Shard], values: dict[str, Any]) -> None:
        name = self._name(parameter)
        tensors: dict[str, torch.Tensor] = {}
        path = f"{self.name}/{name}"
        values[path] = encode(plain_entry(state), path, tensors)
        # A plain tensor in the state of a sharded parameter may differ between ranks, so each rank saves its OWN.
        copies = Replication.OWN if is_sharded(parameter) else self._copies(name)
        for key, tensor in tensors.items():
            shards.append(make_shard(key, tensor, copies))
        self.tensors |= tensors

    # Loading

    def load(self, source: CheckpointReader, skip: frozenset[str]) -> None:
        """Restore the state; parameters in `skip` begin without state.

        Existing tensors are filled in place, because a captured CUDA graph holds their addresses.
        """
        self._regroup(source.values[self.name])
        self._allocate_paged_state(source, skip)

        # Replace the entries of `optimizer.state`. `loading` keeps the old ones, whose tensors are reused.
        state = self._local_optimizer.state
        shared = self.shared_state()
        loading = Loading(
            source, skip, previous_state=dict(state), protected_addresses=reserved_addresses(self._parameters.values())
        )
        state.clear()
        for group, parameters in zip(self._local_optimizer.param_groups, self._updated(), strict=True):
            for parameter in parameters:
                entry = self._load_entry(loading, parameter, group)
                if entry is not None:
                    state[parameter] = entry
        if (key := f"{self.name}/shared") in source.values:
            state.update(loading.read_entry(key, shared, StateAllocator(source), self.tensors))
        source.finish()  # completes the queued reads

        self._load_hyperparameters(source)

    def _regroup(self, saved: Mapping[str, Any]) -> None:
        """Repeat the changes that training has made to the parameter groups.

        Say that a script begins with [[head]], and has [[head], [backbone]] at the save. If the restarted script begins
        with [[head]] too, it gets the saved groups. Otherwise it gets its own initial groups, which an earlier load
        that failed may have changed.
        """
        began_alike = saved.get("began") == self.initial_names()
        wanted = [group["names"] for group in saved["groups"]] if began_alike else self.initial_names()
        # `save` records no changes of groups for ZeroRedundancyOptimizer.
        if self._local_optimizer is not self.optimizer:
            return
        if wanted == self.names():
            return

        del self.optimizer.param_groups[len(wanted) :]
        for group in self.optimizer.param_groups:
            group["params"].clear()  # in place: LBFGS keeps a reference to the list
        for index, names in enumerate(wanted):
            parameters = self._resolve(names)
            if index < len(self.optimizer.param_groups):
                self.optimizer.param_groups[index]["params"].extend(parameters)
            else:
                self.optimizer.add_param_group({"params": parameters})

    def _allocate_paged_state(self, source: CheckpointReader, skip: frozenset[str]) -> None:
        """Let a *paged* optimizer of bitsandbytes allocate the state that will be loaded.

        It keeps its state in unified memory, which can spill to the host. If zrun allocated ordinary tensors instead,
        the optimizer would move them to the device for good.
        """
        if (paged := _find_paged(self.optimizer)) is None:
            return
        paged.check_overrides()  # they decide each parameter's precision
        empty_entry = encode({}, "")
        for group_index, group in enumerate(paged.param_groups):
            for index, parameter in enumerate(group["params"]):
                name = self._names.get(id(parameter))
                is_saved = name not in skip and source.values.get(f"{self.name}/{name}") not in (None, empty_entry)
                if is_saved and not paged.state.get(parameter):
                    paged.init_state(group, parameter, group_index, index)

    def _load_entry(self, loading: Loading, parameter: torch.Tensor, group: Mapping[str, Any]) -> Any:
        """Return the saved state of one parameter, or None."""
        source = loading.source
        name = self._name(parameter)
        key = f"{self.name}/{name}"
        # A parameter that has never had a gradient, such as a frozen one, normally has no saved state.
        if source.values.get(key) is None or name in loading.skipped_parameters:
            return None
        require_portable(source, key)
        on_host = source.values.get(f"host/{key}", ())  # only checkpoints up to 0.5.0 list the tensors on the CPU
        allocator = StateAllocator(source, (name, parameter), group, on_host)
        return loading.read_entry(key, loading.previous_state.get(parameter), allocator, self.tensors)

    def _load_hyperparameters(self, source: CheckpointReader) -> None:
        """Restore each group's `lr`, `betas` and so on, also in the local optimizer of ZeroRedundancyOptimizer."""
        for live_group, saved in zip(self.optimizer.param_groups, source.values[self.name]["groups"], strict=True):
            for key, value in saved["settings"].items():
                current = live_group.get(key)
                default = current.device if isinstance(current, torch.Tensor) else placement.HOST
                _set_hyperparameter(live_group, key, decode(value, partial(placement.read, source, default=default)))
        if self._local_optimizer is not self.optimizer:
            for outer, inner in zip(self.optimizer.param_groups, self._local_optimizer.param_groups, strict=True):
                inner.update({key: value for key, value in outer.items() if key != "params"})


def _set_hyperparameter(group: dict[str, Any], key: str, value: Any) -> None:
    """Set a hyperparameter. Tensors are updated in place, because compiled steps refer to them."""
    current: Any = group.get(key)
    are_tensors = isinstance(current, torch.Tensor) and isinstance(value, torch.Tensor)
    if are_tensors and current.shape == value.shape and placement.is_on(current, value.device):
        with torch.no_grad():
            current.copy_(value)
    else:
        group[key] = value


def encode_settings(name: str, groups: Sequence[Mapping[str, Any]], tensors: dict[str, torch.Tensor]) -> list[Any]:
    """Encode each group's hyperparameters (lr, betas, ...). Tensor values are added to `tensors`."""
    return [
        {key: encode(value, f"{name}/group-{index}/{key}", tensors) for key, value in group.items() if key != "params"}
        for index, group in enumerate(groups)
    ]


def require_portable(source: CheckpointReader, key: str) -> None:
    """Raise CheckpointError if a parameter's saved state fits only the flat tensor that it was saved from."""
    if source.values[key] == PARTITION_BOUND:
        saved = f"{source.manifest.world_size} ranks and {source.manifest.strategy or 'the same strategy'}"
        raise CheckpointError(f"{key} is not element-wise state, so it cannot be resharded; resume with {saved}")


def get_groups(optimizer: Optimizer) -> Groups:
    """Return the current parameters of each group."""
    return [list(group["params"]) for group in optimizer.param_groups]


def get_class_name(optimizer: Optimizer) -> str:
    """Return the optimizer's class name, or that of the local optimizer under ZeroRedundancyOptimizer."""
    return type(local_optimizer(optimizer)).__qualname__


def is_paged(optimizer: Optimizer) -> bool:
    """Whether this optimizer of bitsandbytes, or the one that it wraps, keeps its state in unified memory."""
    return _find_paged(optimizer) is not None


def _find_paged(optimizer: Optimizer) -> Any:
    # A wrapper such as Lookahead holds the real optimizer in an attribute. `with_nested` lists both.
    for candidate in with_nested({"": local_optimizer(optimizer)}).values():
        # It must have bitsandbytes' flag and method, and own the very state that zrun saves and loads.
        if (
            vars(candidate).get("is_paged")
            and hasattr(candidate, "init_state")
            and candidate.state is local_optimizer(optimizer).state
        ):
            return candidate
    return None


@contextmanager
def same_containers(optimizers: Iterable[Optimizer]) -> Iterator[None]:
    """Undo load_state_dict()'s replacement of `state` and `param_groups`, which wrappers and CUDA graphs share."""
    originals = [
        (vars(optimizer), key, vars(optimizer)[key])
        for optimizer in optimizers
        for key in {"state", "param_groups"} & {*vars(optimizer)}
    ]
    try:
        yield
    finally:
        for attributes, key, container in originals:
            attributes[key] = container


def tensors_in(value: Any) -> Iterator[torch.Tensor]:
    """The tensors in nested mappings, lists and tuples."""
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, Mapping):
        for member in value.values():
            yield from tensors_in(member)
    elif isinstance(value, (list, tuple)):
        for member in value:
            yield from tensors_in(member)
