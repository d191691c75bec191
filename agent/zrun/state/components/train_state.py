"""Converts a script's training state to named shards and JSON values, and loads it back in place.

A *shard* is this rank's part of a tensor. A *component* is one of the script's objects, and is of one of three kinds:

    models        saved tensor by tensor, from a ModuleIndex, which lists a model's parameters, buffers and wrappers
    optimizers    saved by parameter name
    stateful      schedulers, scalers and extras (any further object), saved through their own state_dict()

An *engine* is a wrapper such as DeepSpeed or FSDP1, which may keep the weights in flat *partitions*. Its *adapter*
tells zrun where they are. *Custom* state is what a module or optimizer adds by overriding or hooking state_dict().

Custom state usually repeats tensors that are saved by name anyway. So `CustomState.save` gets those, indexed by their
memory (`by_location`), and stores only references to them. It returns the reasons for any entries that it cannot save.
`CustomState.load` runs after the named tensors are restored, and passes everything to the owner's load_state_dict().

The names are stable: `model/<parameter>`, `optimizer/model/<parameter>/exp_avg`, `scheduler`, `scaler` and
`extra:<name>`. Several objects of one kind are named like `model:<key>`. In a pipeline, the stage follows:
`model:stage-0-of-2`. `with_nested` adds the optimizers inside a wrapper such as SAM, named like
`optimizer/inner:base`. So the part of such a name before the first slash is its component.
"""

from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol

import torch
from torch import nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from zrun.core import env
from zrun.core.errors import CheckpointError
from zrun.restart.models.byte_view import dtype_name
from zrun.restart.models.module import ModuleIndex, index_module
from zrun.restart.models.module_state import NonPersistentBuffers, set_training_flags, training_flags
from zrun.restart.models.nested_optimizers import with_nested
from zrun.state.components.base_models import is_quantized
from zrun.state.components.compatibility import Layout
from zrun.state.components.custom_state import (
    CustomState,
    OmittedState,
    by_location,
    has_custom_hooks,
    has_custom_state,
    overrides_state_dict,
)
from zrun.state.components.ddp import DdpState
from zrun.state.components.engine_state import EngineState
from zrun.state.components.initial_layout import InitialLayout, OwnModuleDtypes
from zrun.state.components.optimizer import (
    OptimizerState,
    get_class_name,
    get_groups,
    is_paged,
    same_containers,
)
from zrun.state.components.partitioned_optimizer import PartitionedOptimizerState
from zrun.state.components.rng import RngState
from zrun.state.tensors import placement
from zrun.state.tensors.reader import CheckpointReader
from zrun.state.tensors.values import decode, encode, flatten_into
from zrun.watch.objects.engines.registry import check_adapters
from zrun.watch.objects.engines.segments import shards_of
from zrun.watch.objects.shards import Replication, Shard, inner_tensors, make_shard

SAMPLER: Final = "data/sampler"


class DataSource(Protocol):
    """A Session's source of batches (zrun's Loader, or a wrapper of a DataLoader), as far as its state matters."""

    @property
    def kind(self) -> str: ...

    @property
    def sampler(self) -> Any: ...

    def components(self) -> dict[str, Any]: ...

    def sampler_state(self) -> dict[str, Any]: ...

    def load_sampler_state(self, state: dict[str, Any]) -> None: ...


def _by_name(kind: str, components: Any) -> dict[str, Any]:
    """Name the components given as one object, a list or a mapping."""
    if components is None:
        return {}
    if isinstance(components, Mapping):
        for key in components:
            if not isinstance(key, str) or set(key) & set("/#~"):
                raise CheckpointError(f"{kind} {key!r}: names must be strings without '/', '#' and '~'")
        return {f"{kind}:{key}": value for key, value in components.items()}
    if isinstance(components, (list, tuple)):
        return {f"{kind}:{index}": value for index, value in enumerate(components)}
    return {kind: components}


class _Generator:
    """Adapts a torch.Generator to the state_dict() protocol."""

    def __init__(self, generator: torch.Generator) -> None:
        self.generator = generator

    def state_dict(self) -> dict[str, Any]:
        return {"state": self.generator.get_state()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.generator.set_state(state["state"])


def _state_of(stateful: Any) -> Any:
    state = stateful.state_dict()
    if isinstance(stateful, torch.optim.swa_utils.SWALR):
        state.pop("anneal_func", None)  # torch 2.6 includes this function, which the constructor sets
    return state


def _kind(value: Any) -> str:
    """Return the class name that checkpoints store. A class of zrun that was renamed keeps its first one."""
    return getattr(type(value), "zrun_stored_name", type(value).__qualname__.lstrip("_"))


class TrainState:
    """The objects passed to Session, each given singly, as a list or as a dict by name.

    Create it on every rank before training, so that it can record DDP's bucket order. With `streams`, the generator
    states are included.

    A save calls `flatten`, which indexes the models anew, because training may have changed them. A restore compares
    `layout` with the checkpoint, calls `load`, and once that has succeeded on every rank, `resume`.
    """

    def __init__(
        self,
        model: nn.Module | Sequence[nn.Module] | Mapping[str, nn.Module] | None = None,
        optimizers: Optimizer | Sequence[Optimizer] | Mapping[str, Optimizer] | None = None,
        schedulers: Any = None,
        scalers: Any = None,
        extras: Mapping[str, Any] | None = None,
        streams: RngState | None = None,
        loader: DataSource | None = None,
    ) -> None:
        extra = _by_name("extra", dict(extras or {}))
        extra |= {name: _Generator(value) for name, value in extra.items() if isinstance(value, torch.Generator)}
        # An extra module that overrides state_dict(), such as a metric, is saved through that method.
        plain_modules = {
            name: value
            for name, value in extra.items()
            if isinstance(value, nn.Module)
            and not any(overrides_state_dict(type(module)) for module in value.modules())
        }
        self.models: dict[str, nn.Module] = _by_name("model", model) | plain_modules
        for root in self.models.values():
            check_adapters(root)

        self._indexes: dict[str, ModuleIndex] = {}
        self._engines = EngineState({})
        models = self._named()

        named_optimizers = _by_name("optimizer", optimizers)
        stateful = _by_name("scheduler", schedulers) | _by_name("scaler", scalers)
        stateful |= {name: value for name, value in extra.items() if name not in plain_modules}
        # This adds the engines' own optimizers and schedulers to the two dicts.
        self._engines.add_components(named_optimizers, stateful)
        self._engines.check_supported(named_optimizers | stateful)
        # An optimizer that does not look like torch's is saved through its state_dict(), as a stateful component.
        self.optimizers: dict[str, Optimizer] = {
            name: value
            for name, value in named_optimizers.items()
            if hasattr(value, "param_groups") and hasattr(value, "state")
        }
        self.stateful = {
            name: value for name, value in named_optimizers.items() if name not in self.optimizers
        } | stateful
        for name, value in self.stateful.items():
            if not (hasattr(value, "state_dict") and hasattr(value, "load_state_dict")):
                raise CheckpointError(
                    f"{name} is a {type(value).__qualname__} without state_dict() and load_state_dict()"
                )

        self._streams = streams
        self.loader = loader
        self._sampling_loader = loader if loader is not None and loader.sampler is not None else None
        """The loader, if it has a sampler whose state must be saved."""
        self.on_capture: Callable[[dict[str, Any], list[str]], None] | None = None
        """Called by `flatten` with the values, and with the reason for each piece of state that it had to omit."""
        self._deferred: list[Callable[[], None]] = []
        """The actions that `load` has prepared and `resume` will run, such as setting modules to eval mode.

        They wait until the load has succeeded everywhere, because a fallback to an older checkpoint might not undo
        them.
        """

        # How the script has set things up, so that a save can tell what training has changed.
        self._initial = InitialLayout(models)
        self._initial_groups = {name: get_groups(optimizer) for name, optimizer in with_nested(self.optimizers).items()}
        self._non_persistent = {
            component: NonPersistentBuffers(model) for component, model in self._all_modules().items()
        }
        self._own_dtypes = {
            name: OwnModuleDtypes(model) for name, model in self._all_modules().items() if name not in models
        }
        self._began_in_eval = {component: _in_eval(model) for component, model in self._all_modules().items()}
        self._ddp = [
            DdpState(f"{component}/{name}", ddp)
            for component, model in models.items()
            for name, ddp in model.ddp.items()
        ]

    def set_stage(self, index: int, count: int) -> None:
        """Add a pipeline stage to all names, because other stages may use the same names for other state."""

        def rename(name: str) -> str:
            component, slash, rest = name.partition("/")
            return f"{component}:stage-{index}-of-{count}{slash}{rest}"

        def renamed(table: Mapping[str, Any]) -> dict[str, Any]:
            return {rename(name): value for name, value in table.items()}

        self.models = renamed(self.models)
        self.optimizers = renamed(self.optimizers)
        self.stateful = renamed(self.stateful)
        self._initial_groups = renamed(self._initial_groups)
        self._non_persistent = renamed(self._non_persistent)
        self._own_dtypes = renamed(self._own_dtypes)
        self._began_in_eval = renamed(self._began_in_eval)
        self._initial.rename(rename)
        for ddp in self._ddp:
            ddp.name = rename(ddp.name)
        self._named()  # renews the indexes under the new names

    @property
    def engines(self) -> EngineState:
        """What the models' engines hold, as of the last `flatten`."""
        return self._engines

    def engine_accumulating(self) -> bool:
        adapters = self._engines.adapters.values()
        return bool(adapters) and any(adapter.accumulating() for adapter in adapters)

    def obstacles(self) -> list[str]:
        """Return the reasons, known before the first step, why a resume cannot be exact."""
        warnings = [text for ddp in self._ddp for text in ddp.obstacles()]
        warnings += [
            f"{name}: its state_dict() omits state, which will not be saved; call persistent(True) on it first"
            for name, value in self.stateful.items()
            if isinstance(value, nn.Module) and any(map(_omits_state, value.modules()))
        ]
        warnings += [
            f"{name} updates flat partitions, so only its state and groups are saved, and not its custom state_dict()"
            for name, optimizer in with_nested(self.optimizers).items()
            if has_custom_state(optimizer) and name not in self._custom_optimizers()
        ]
        return warnings

    def _named(self) -> dict[str, ModuleIndex]:
        """Index the models and their engines anew, and return the indexes by component."""
        for model in self.models.values():
            for module in model.modules():
                # Parameters that an evaluation left unsharded would look like whole ones.
                if hasattr(type(module), "set_reshard_after_forward") and hasattr(module, "reshard"):
                    module.reshard()  # type: ignore[operator]
        self._indexes = {component: index_module(model) for component, model in self.models.items()}
        self._engines = EngineState(self._indexes)
        return self._indexes

    def _all_modules(self) -> dict[str, ModuleIndex]:
        """The models, and the extras that are modules but are saved through their own state_dict()."""
        return self._indexes | {
            name: index_module(stateful) for name, stateful in self.stateful.items() if isinstance(stateful, nn.Module)
        }

    def _custom_optimizers(self) -> dict[str, CustomState]:
        optimizers = with_nested(self.optimizers)
        return {
            name: CustomState(name, optimizer)
            for name, optimizer in optimizers.items()
            if has_custom_state(optimizer) and self._engines.partitions(optimizer) is None
        }

    def _master_weights(self) -> dict[str, torch.Tensor]:
        """Tensors that only an inner optimizer holds, such as float32 copies of half-precision parameters."""
        known = {id(parameter) for parameter in self.parameters().values()} | self._engines.weights.keys()
        masters: dict[str, torch.Tensor] = {}
        for name, optimizer in with_nested(self.optimizers).items():
            # Skip the outermost optimizer, and any inner one that has the very same groups.
            if _shares_state(optimizer, self.optimizers[name.partition("/")[0]]):
                continue
            for index, parameter in enumerate(member for group in get_groups(optimizer) for member in group):
                if id(parameter) not in known:
                    known.add(id(parameter))
                    masters[f"{name}/master-{index}"] = parameter
        return masters

    def _optimizer_states(self) -> list[OptimizerState]:
        """Return a saver for each optimizer, and for each one nested in a wrapper that does not share its state."""
        parameters = self._master_weights()
        # A parameter that several models share keeps only its first name.
        first_names = dict[int, str]()
        parameters |= {
            name: parameter
            for name, parameter in self.parameters().items()
            if first_names.setdefault(id(parameter), name) == name
        }
        synced = {f"{component}/{name}" for component, model in self._indexes.items() for name in model.synced}

        def copies(name: str) -> Replication:
            """EQUAL if DDP keeps this parameter equal on all ranks, and OWN if each rank's copy may differ."""
            return Replication.EQUAL if name in synced else Replication.OWN

        states: list[OptimizerState] = []
        for name, optimizer in with_nested(self.optimizers).items():
            if name in self.optimizers or not any(_shares_state(optimizer, state.optimizer) for state in states):
                initial_groups = self._initial_groups.setdefault(name, get_groups(optimizer))
                groups = self._engines.partitions(optimizer)
                weights = self._engines.weights
                if groups is None:
                    state = OptimizerState(name, optimizer, parameters, copies, initial_groups)
                else:
                    state = PartitionedOptimizerState(
                        name, optimizer, parameters, copies, initial_groups, groups=groups, weights=weights
                    )
                states.append(state)
        return states

    # Saving

    def flatten(self) -> tuple[list[Shard], dict[str, Any]]:
        """This rank's shards (not copied: the live memory) and its values. May synchronize with the device."""
        models = self._named()
        self._engines.apply_casts()
        shards: list[Shard] = []
        values: dict[str, Any] = {}
        omission_reasons: list[str] = []
        custom_shards: list[Shard] = []

        for component, model in models.items():
            if custom := _custom_modules(component, model):
                saved_by_name = by_location(_tensors_of(component, model))
                omission_reasons += [
                    reason for state in custom for reason in state.save(saved_by_name, custom_shards, values)
                ]
                models[component] = index_module(self.models[component])  # a hook may have replaced buffers
        for component, model in models.items():
            shards += _model_shards(component, model)
            values[component] = {"aliases": model.aliases, **self._initial.changed(component, model)}

        omission_reasons += self._save_optimizers(shards, values)
        shards += self._engines.master_shards()
        for path, adapter in self._engines.adapters.items():
            if engine_state := adapter.state_dict():
                flatten_into(f"engine/{path}", engine_state, shards, values)

        for component, model in self._all_modules().items():
            values[f"eval/{component}"] = _in_eval(model)
            values[f"began-in-eval/{component}"] = self._began_in_eval[component]
            flatten_into(f"buffers/{component}", self._non_persistent[component].changed(model), shards, values)
            if component in self._own_dtypes and (cast := self._own_dtypes[component].changed(model)):
                values[f"dtypes/{component}"] = cast

        if self._sampling_loader is not None:
            try:
                flatten_into(SAMPLER, self._sampling_loader.sampler_state(), shards, values)
            except CheckpointError as error:
                omission_reasons.append(str(error))

        other_shards, other_values = self._flatten_others()
        shards += custom_shards + other_shards
        _check_unique_names(shards)
        values |= other_values | self._initial.save_requires_grad(self.parameters())
        if self.on_capture is not None:
            self.on_capture(values, omission_reasons)
        return shards, values | placement.record(shards, self._model_device())

    def _model_device(self) -> torch.device:
        """The device of the first model's weights. An engine may keep them apart from the parameters."""
        for model in self._indexes.values():
            return model.partitions[0].tensor.device if model.partitions else model.device
        return placement.HOST

    def frozen_shards(self) -> list[Shard]:
        """Return the shards from `flatten` that no optimizer updates: frozen parameters, buffers, and their scales."""
        shards: list[Shard] = []
        for component, model in self._named().items():
            if is_quantized(model):
                saved_by_name = by_location(_tensors_of(component, model))
                for state in _custom_modules(component, model):
                    state.save(saved_by_name, shards, {})
            trained = {name for name, parameter in model.parameters.items() if parameter.requires_grad}
            shards += _model_shards(component, model, trained)
        return shards

    def _save_optimizers(self, shards: list[Shard], values: dict[str, Any]) -> list[str]:
        tensors = self._master_weights()
        shards += [make_shard(name, tensor, Replication.OWN) for name, tensor in tensors.items()]
        for optimizer in self._optimizer_states():
            optimizer.save(shards, values)
            tensors |= optimizer.tensors
        custom = self._custom_optimizers().values()
        saved_by_name = by_location(tensors | self.parameters()) if custom else {}
        return [reason for state in custom for reason in state.save(saved_by_name, shards, values)]

    def _load_optimizers(self, source: CheckpointReader, skip: frozenset[str]) -> None:
        tensors = self._master_weights()
        for name, tensor in tensors.items():
            if source.has(name) and name.partition("/")[0] not in skip:
                source.fill(make_shard(name, tensor, Replication.OWN))
        for optimizer in self._optimizer_states():
            # Older checkpoints have no inner optimizers.
            if optimizer.name.partition("/")[0] not in skip and optimizer.name in source.values:
                optimizer.load(source, skip)
                tensors |= optimizer.tensors
        # An optimizer's state_dict() refers to parameters by position, so it fits only if none of them changed.
        if skip.isdisjoint(self.parameters()):
            for name, state in reversed(self._custom_optimizers().items()):
                # A paged optimizer's load_state_dict() would copy all of its state to the device.
                if name.partition("/")[0] not in skip and not is_paged(with_nested(self.optimizers)[name]):
                    with same_containers(with_nested(self.optimizers).values()):
                        state.load(source, tensors | self.parameters())

    def _flatten_others(self) -> tuple[list[Shard], dict[str, Any]]:
        """Return the part of `flatten` other than model tensors and optimizers. It is usually small."""
        shards: list[Shard] = []
        values: dict[str, Any] = {}
        for name, stateful in self.stateful.items():
            flatten_into(name, _state_of(stateful), shards, values)
            values[f"kind/{name}"] = _kind(stateful)
        for component, model in self._indexes.items():
            for name, module in model.extra.items():
                key = f"{component}/{name}._extra_state"
                flatten_into(key, module.get_extra_state(), shards, values)
        for ddp in self._ddp:
            ddp.save(shards, values)
        if self._streams is not None:
            self._streams.save(shards, values)
        return shards, values

    # Describing the state

    def indexes(self) -> Mapping[str, ModuleIndex]:
        """Return the contents of each model, as of the last `flatten`."""
        return self._indexes

    def parameters(self) -> dict[str, nn.Parameter]:
        """Return the parameters of all models by full name, as of the last `flatten`."""
        return {
            f"{component}/{name}": parameter
            for component, model in self._indexes.items()
            for name, parameter in model.parameters.items()
        }

    def param_groups(self) -> list[dict[str, Any]]:
        """Return the parameter groups of all optimizers."""
        return [group for optimizer in self.optimizers.values() for group in optimizer.param_groups]

    def parameter_shapes(self) -> dict[str, list[Any]]:
        """Return [dtype, *shape] of each whole parameter, as of the last `flatten`."""
        shapes: dict[str, list[Any]] = {}
        for component, model in self._indexes.items():
            for name, parameter in model.parameters.items():
                for key, tensor in inner_tensors(f"{component}/{name}", parameter).items():
                    shape, dtype = model.describe(tensor)
                    shapes[key] = [dtype, *map(int, shape)]
        return shapes

    def misfits(self) -> list[str]:
        """Return why a restarted script could not load the state of the last `flatten`, if it sets up as before."""
        return self._initial.misfits(self._indexes)

    def layout(self) -> Layout:
        """Return the structure that a compatible checkpoint must have."""
        models = self._named()
        return Layout(
            models=list(self.models),
            stateful={name: _kind(value) for name, value in self.stateful.items()},
            tensors={
                name: [dtype_name(dtype, name), *shape] for name, (dtype, *shape) in self.parameter_shapes().items()
            }
            | self._initial.shapes(),
            optimizers={name: get_class_name(optimizer) for name, optimizer in self.optimizers.items()},
            groups={component.name: component.initial_names() for component in self._optimizer_states()},
            lazy=frozenset(
                name for pair in models.items() for name, tensor in _tensors_of(*pair).items() if is_lazy(tensor)
            ),
        )

    # Restoring

    def load(self, source: CheckpointReader, skip: frozenset[str] = frozenset()) -> None:
        """Load the state in place, except the components and tensors in `skip`.

        Raises CheckpointError or OSError. The state is then partly loaded and must be reloaded from another source.
        """
        models = self._named()
        self._engines.apply_casts()
        source.model_device = self._model_device()

        for component, model in models.items():
            if component in skip:
                continue
            self._initial.adopt(component, model, source, skip)
            _load_model(component, model, source, skip)
            custom = [state for state in _custom_modules(component, model) if state.key in source.values]
            for state in custom:
                state.load(source, _tensors_of(component, model))
            if custom:  # the round trip through state_dict() may be lossy, for example if it casts to half precision
                models[component] = index_module(self.models[component])
                _load_model(component, models[component], source, skip)

        self._engines.load_masters(source, skip)
        self._load_optimizers(source, skip)

        for name, stateful in self.stateful.items():
            if name in skip:
                continue
            if isinstance(stateful, nn.Module) and f"kind/{name}" not in source.values:
                # Older versions saved every extra module like a model.
                _load_model(name, index_module(stateful), source, skip)
                continue
            if name in self._own_dtypes:
                self._own_dtypes[name].load(index_module(stateful), source.values.get(f"dtypes/{name}", {}))
            stateful.load_state_dict(decode(source.values[name], _make_tensor_reader(name, stateful, source)))
        self._read_deferred(source, skip)

    def _read_deferred(self, source: CheckpointReader, skip: frozenset[str]) -> None:
        """Read the state of engines, modules and the sampler into `_deferred`, without applying it yet."""
        self._deferred = []
        read = partial(placement.read, source)
        for path, adapter in self._engines.adapters.items():
            if path.partition("/")[0] not in skip and (engine_state := source.values.get(f"engine/{path}")) is not None:
                self._deferred.append(partial(adapter.load_state_dict, decode(engine_state, read)))
        for component, model in self._all_modules().items():
            if component not in skip and f"buffers/{component}" in source.values:
                self._read_module_state(component, model, source)
        if self._sampling_loader is not None and SAMPLER in source.values:
            saved = decode(source.values[SAMPLER], read)
            self._deferred.append(partial(self._sampling_loader.load_sampler_state, saved))

    def _read_module_state(self, component: str, model: ModuleIndex, source: CheckpointReader) -> None:
        """Read a module's non-persistent buffers, and choose whose train or eval mode to restore.

        The choice depends on the checkpoint:

            this job saved it before its last step       all submodules
            else, if the root (named "") was in eval     none, because a final evaluation must not carry over
            else                                         those that training had switched, such as a frozen BatchNorm
        """
        current = {
            f"buffers/{component}/{name}": buffer_table.get(key)
            for name, (buffer_table, key) in model.non_persistent.items()
        }
        buffers = decode(
            source.values[f"buffers/{component}"],
            lambda name: placement.read(source, name, current.get(name), default=model.device),
        )
        self._deferred.append(partial(self._non_persistent[component].load, model, buffers, are_placed=True))

        in_eval = set(source.values[f"eval/{component}"])
        names = set(training_flags(model))
        if not _interrupted(source):
            switched = in_eval.symmetric_difference(source.values.get(f"began-in-eval/{component}", ()))
            names = set() if "" in in_eval else switched
        self._deferred.append(partial(set_training_flags, model, {name: name not in in_eval for name in names}))

    def resume(self, source: CheckpointReader) -> list[str]:
        """Finish a load by restoring DDP's buckets and then the generators.

        All ranks must call this. Returns warnings about state that could not be restored.
        """
        warnings = [text for ddp in self._ddp for text in ddp.resume(source)]
        self._initial.load_requires_grad(self.parameters(), source)
        while self._deferred:
            self._deferred.pop()()
        for adapter in self._engines.adapters.values():
            adapter.after_load()
        return warnings + (self._streams.resume(source) if self._streams else [])


def _shares_state(optimizer: Optimizer, other: Optimizer) -> bool:
    """Whether one optimizer only wraps the other, so that both have the same state and groups."""
    return optimizer.state is other.state and optimizer.param_groups is other.param_groups


def _in_eval(model: ModuleIndex) -> list[str]:
    return [name for name, training in training_flags(model).items() if not training]


def _interrupted(source: CheckpointReader) -> bool:
    """Whether this job saved the checkpoint before its last step."""
    manifest = source.manifest
    return env.get(env.JOB) in (None, "", manifest.job) and manifest.step != manifest.fingerprint.get("total_steps")


def _custom_modules(component: str, model: ModuleIndex) -> list[CustomState]:
    """The outermost modules with a custom state_dict(), which includes that of their submodules."""
    states: list[CustomState] = []
    covered = {id(adapter.engine) for adapter in model.adapters.values()}
    modules = model.wrappers | model.modules
    custom_classes = set(filter(overrides_state_dict, set(map(type, modules.values()))))
    for name, module in modules.items():
        if id(module) not in covered and (type(module) in custom_classes or has_custom_hooks(module)):
            covered.update(map(id, module.modules()))
            inside = index_module(module)
            # An engine manages some of this module, and its hooks would gather the whole model in state_dict().
            if inside.adapters or any(id(inner) in model.replaced for inner in module.modules()):
                states.append(OmittedState(f"{component}/{name}", module))
                continue
            standard = {*inside.parameters, *inside.buffers, *inside.aliases}
            states.append(CustomState(f"{component}/{name}", module, standard))
    return states


def _tensors_of(component: str, model: ModuleIndex) -> dict[str, torch.Tensor]:
    return {f"{component}/{name}": tensor for name, tensor in (model.parameters | model.buffers).items()}


def _omits_state(module: nn.Module) -> bool:
    """Whether this is a torchmetrics metric with non-persistent state, which is the default."""
    persistent = getattr(module, "_persistent", None)
    return isinstance(persistent, dict) and not all(persistent.values())


def _make_tensor_reader(name: str, stateful: Any, source: CheckpointReader) -> Callable[[str], torch.Tensor]:
    """Return a reader that gives each tensor its saved device, and the sharding that it has in the object.

    zrun's own extras copy some of their tensors later, and name these with `zrun_copies_later`.
    """
    templates: dict[str, torch.Tensor] = {}
    with suppress(Exception):  # it may have no state before training
        encode(stateful.state_dict(), name, templates)  # only to fill `templates` with the live tensors, by name

    def read(key: str) -> torch.Tensor:
        if hasattr(type(stateful), "zrun_copies_later") and stateful.zrun_copies_later(key):
            return placement.stage(source, key, templates.get(key))
        return placement.read(source, key, templates.get(key))

    return read


def _load_model(component: str, model: ModuleIndex, source: CheckpointReader, skip: frozenset[str]) -> None:
    for shard in _model_shards(component, model):
        if shard.name not in skip:
            source.start_fill(shard)
    source.finish()
    for name, module in model.extra.items():
        key = f"{component}/{name}._extra_state"
        if key in source.values:
            module.set_extra_state(decode(source.values[key], partial(placement.read, source)))


def _model_shards(component: str, model: ModuleIndex, without: Container[str] = ()) -> list[Shard]:
    shards: list[Shard] = []
    for name, tensor in (model.parameters | model.buffers).items():
        if name in without:
            continue
        # An engine keeps such a parameter in flat tensors. Each place is a flat tensor and the parameter's range in it.
        if (places := model.segments.get(id(tensor))) is not None:
            shards += [shard for place in places for shard in shards_of(f"{component}/{name}", *place)]
            continue
        # DDP keeps synced parameters equal, and overwrites broadcast buffers with those of its first rank.
        if name in model.synced:
            copies = Replication.EQUAL
        elif name in model.broadcast:
            copies = Replication.FIRST
        else:
            copies = Replication.OWN
        for key, inner in inner_tensors(f"{component}/{name}", tensor).items():
            shards.append(make_shard(key, inner, copies))
    return shards


def _check_unique_names(shards: Sequence[Shard]) -> None:
    """A rank may hold several shards of a tensor, but at different positions."""
    if len({shard.name for shard in shards}) == len(shards):
        return
    seen: set[tuple[str, tuple[int, ...]]] = set()
    for shard in shards:
        place = shard.name, shard.offsets if any(shard.offsets) else ()
        if place in seen:
            raise CheckpointError(f"two tensors are both called {shard.name}")
        seen.add(place)
