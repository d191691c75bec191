"""Converts a script's training state to named shards and JSON values, and loads it back in place.

A *shard* is this rank's part of a tensor. A *component* is one of the script's objects, and is of one of three kinds:

    models        saved tensor by tensor, from a ModuleIndex, which lists a model's parameters, buffers and wrappers
    optimizers    saved by parameter name
    stateful      schedulers, scalers and extras (any further object), saved through their own state_dict()

An *engine* is a wrapper such as DeepSpeed or FSDP1, which may keep the weights in flat *partitions*. Its *adapter*
tells zrun where they are. *Custom* state is what a module or optimizer adds by overriding or hooking state_dict().

The names are stable: `model/<parameter>`, `optimizer/model/<parameter>/exp_avg`, `scheduler`, `scaler` and
`extra:<name>`. Several objects of one kind are named like `model:<key>`. In a pipeline, the stage follows:
`model:stage-0-of-2`.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol

import torch
from torch import nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from zrun.core.errors import CheckpointError
from zrun.restart.models.byte_view import dtype_name
from zrun.restart.models.module import ModuleIndex, index_module
from zrun.restart.models.nested_optimizers import with_nested
from zrun.state.components.base_models import is_quantized
from zrun.state.components.compatibility import Layout
from zrun.state.components.custom_state import has_custom_state, overrides_state_dict
from zrun.state.components.ddp import DdpState
from zrun.state.components.engine_state import EngineState
from zrun.state.components.initial_layout import InitialLayout, OwnModuleDtypes, RequiresGradFlags
from zrun.state.components.inner_optimizers import load_component
from zrun.state.components.model_tensors import custom_modules, load_tensors, model_shards, save_custom, tensors_of
from zrun.state.components.module_extras import ModuleExtras
from zrun.state.components.optimizer import get_class_name, get_groups
from zrun.state.components.optimizer_set import OptimizerSet
from zrun.state.components.rng import RngState
from zrun.state.components.weight_copies import ModelWeights, WeightCopies
from zrun.state.tensors import placement
from zrun.state.tensors.reader import CheckpointReader
from zrun.state.tensors.values import decode, encode, flatten_into
from zrun.watch.objects.engines.registry import check_adapters
from zrun.watch.objects.shards import Shard, inner_tensors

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


class TrainState:
    """The objects passed to Session, each given singly, as a list or as a dict by name.

    Create it on every rank before training, so that it can record DDP's bucket order. `streams` stands for the random
    generators, and not for data. If it is given, their states are included.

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
        # An extra that is an ordinary module is saved like a model.
        extra = _by_name("extra", dict(extras or {}))
        extra |= {name: _Generator(value) for name, value in extra.items() if isinstance(value, torch.Generator)}
        plain_modules = {name: value for name, value in extra.items() if _is_plain_module(value)}
        self.models: dict[str, nn.Module] = _by_name("model", model) | plain_modules
        for root in self.models.values():
            check_adapters(root)

        self._indexes: dict[str, ModuleIndex] = {}
        self._engines = EngineState({})
        models = self._reindex()

        other_extras = {name: value for name, value in extra.items() if name not in plain_modules}
        self.optimizers, self.stateful = self._classify(
            _by_name("optimizer", optimizers),
            _by_name("scheduler", schedulers) | _by_name("scaler", scalers) | other_extras,
        )
        _require_state_dicts(self.stateful)

        self.streams = streams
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
        self._remember_setup(models)

    def _classify(
        self, optimizers: dict[str, Any], stateful: dict[str, Any]
    ) -> tuple[dict[str, Optimizer], dict[str, Any]]:
        """Return the optimizers and the stateful components, including those that the engines own."""
        self._engines.add_components(optimizers, stateful)
        self._engines.check_supported(optimizers | stateful)

        # An optimizer that does not look like torch's is saved through its state_dict(), as a stateful component.
        torch_optimizers = {
            name: value
            for name, value in optimizers.items()
            if hasattr(value, "param_groups") and hasattr(value, "state")
        }
        unusual_optimizers = {name: value for name, value in optimizers.items() if name not in torch_optimizers}
        return torch_optimizers, unusual_optimizers | stateful

    def _remember_setup(self, models: dict[str, ModuleIndex]) -> None:
        """Note how the script has set things up, so that a save can tell what training has changed."""
        self._initial = InitialLayout(models)
        self._requires_grad = RequiresGradFlags(models)
        self._initial_groups = {name: get_groups(optimizer) for name, optimizer in with_nested(self.optimizers).items()}
        weights = self._weights()
        self._copies = {name: WeightCopies(optimizer, weights) for name, optimizer in self._own_optimizers().items()}
        self._module_extras = {component: ModuleExtras(model) for component, model in self._all_modules().items()}
        """For each module, saves what its state_dict() omits: non-persistent buffers, and the eval mode."""
        self._own_dtypes = {
            name: OwnModuleDtypes(model) for name, model in self._all_modules().items() if name not in models
        }
        """For each module among the stateful components, saves the casts that its load_state_dict() would undo."""
        self._ddp = [
            DdpState(f"{component}/{name}", ddp)
            for component, model in models.items()
            for name, ddp in model.ddp.items()
        ]

    def _own_optimizers(self) -> dict[str, Any]:
        """Return the optimizers, also the unusual ones, except those whose master weights an engine describes."""
        of_engines = {id(adapter.optimizer()) for adapter in self._engines.adapters.values()}
        return {
            name: value
            for name, value in (self.optimizers | self.stateful).items()
            if (name.startswith("optimizer") or isinstance(value, Optimizer))
            and hasattr(value, "__dict__")
            and not (id(value) in of_engines and self._engines.partitions(value) is not None)
        }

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
        self._copies = renamed(self._copies)
        self._module_extras = renamed(self._module_extras)
        self._own_dtypes = renamed(self._own_dtypes)
        self._initial.rename(rename)
        self._requires_grad.rename(rename)
        for ddp in self._ddp:
            ddp.name = rename(ddp.name)
        self._reindex()

    def _reindex(self) -> dict[str, ModuleIndex]:
        """Index the models and their engines anew, and return the indexes by component."""
        for model in self.models.values():
            for module in model.modules():
                # Under FSDP2, parameters that an evaluation left unsharded would look like whole ones.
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

    def _optimizer_set(self) -> OptimizerSet:
        copy_ids = set(map(id, self.weight_copies()))
        parameters = self.parameters()
        return OptimizerSet(self.optimizers, self._indexes, parameters, self._engines, self._initial_groups, copy_ids)

    def _weights(self) -> ModelWeights:
        return ModelWeights(self.parameters(), self._engines.partitions_by_tensor_id)

    # Saving

    def flatten(self) -> tuple[list[Shard], dict[str, Any]]:
        """Return this rank's shards and its JSON values. May synchronize with the device.

        The shards are the live memory, not copies. The helpers add to the `shards` and `values` that they are given.
        """
        models = self._reindex()
        self._engines.apply_casts()  # an engine may have put off a cast of the weights
        shards: list[Shard] = []
        values: dict[str, Any] = {}
        omission_reasons: list[str] = []
        custom_shards: list[Shard] = []

        # Custom state comes first, because it runs the script's state_dict() hooks, which may change the models.
        for component, model in models.items():
            if custom := custom_modules(component, model):
                omission_reasons += save_custom(component, model, custom, custom_shards, values)
                models[component] = index_module(self.models[component])  # a hook may have replaced buffers
        for component, model in models.items():
            shards += model_shards(component, model)
            # Aliases are the further names of tied weights.
            values[component] = {"aliases": model.aliases, **self._initial.changed(component, model)}

        # An engine may keep master weights and further state outside the optimizers.
        omission_reasons += self._optimizer_set().save(shards, values)
        shards += self._engines.master_shards()
        for path, adapter in self._engines.adapters.items():
            if engine_state := adapter.state_dict():
                flatten_into(f"engine/{path}", engine_state, shards, values)

        # A module's state_dict() would not bring back its non-persistent buffers, its eval mode or its casts.
        for component, model in self._all_modules().items():
            self._module_extras[component].save(component, model, shards, values)
            if component in self._own_dtypes and (cast := self._own_dtypes[component].changed(model)):
                values[f"dtypes/{component}"] = cast

        if self._sampling_loader is not None:
            try:
                flatten_into(SAMPLER, self._sampling_loader.sampler_state(), shards, values)
            except CheckpointError as error:
                omission_reasons.append(str(error))  # the save goes on, but a resume cannot restore the sampler

        other_shards, other_values = self._flatten_others()
        shards += custom_shards + other_shards
        weights = self._weights()
        for name, copies in self._copies.items():  # last, because any of the above may have them already
            copies.save(name, weights, shards, values)
        _check_unique_names(shards)
        values |= other_values | self._requires_grad.save(self.parameters())
        if self.on_capture is not None:
            self.on_capture(values, omission_reasons)
        # `placement` records on which devices the tensors are, so that a load can put them back there.
        return shards, values | placement.record(shards, self.model_device())

    def _flatten_others(self) -> tuple[list[Shard], dict[str, Any]]:
        """Return the stateful components, the modules' get_extra_state(), DDP's state and the generators."""
        shards: list[Shard] = []
        values: dict[str, Any] = {}
        for name, stateful in self.stateful.items():
            flatten_into(name, _state_of(stateful), shards, values)
            values[f"kind/{name}"] = _stored_class_name(stateful)
        for component, model in self._indexes.items():
            for name, module in model.extra_state_modules.items():
                key = f"{component}/{name}._extra_state"
                flatten_into(key, module.get_extra_state(), shards, values)
        for ddp in self._ddp:
            ddp.save(shards, values)
        if self.streams is not None:
            self.streams.save(shards, values)
        return shards, values

    def model_device(self) -> torch.device:
        """The device of the first model's weights. An engine may keep them apart from the parameters."""
        for model in self._indexes.values():
            return model.partitions[0].tensor.device if model.partitions else model.device
        return placement.HOST

    def frozen_shards(self) -> list[Shard]:
        """Return the shards from `flatten` that no optimizer updates: frozen parameters, buffers, and their scales."""
        shards: list[Shard] = []
        for component, model in self._reindex().items():
            # A quantized module keeps its scales in its custom state.
            if is_quantized(model):
                save_custom(component, model, custom_modules(component, model), shards, values={})
            trained = {name for name, parameter in model.parameters.items() if parameter.requires_grad}
            shards += model_shards(component, model, without=trained)
        return shards

    # Restoring

    def load(self, source: CheckpointReader, skip: frozenset[str] = frozenset()) -> None:
        """Load the state in place, except the components and tensors in `skip`.

        Raises CheckpointError or OSError. The state is then partly loaded and must be reloaded from another source.
        """
        models = self._reindex()
        self._engines.apply_casts()
        source.model_device = self.model_device()
        for copies in self._copies.values():
            copies.before_load(self._weights())

        for component, model in models.items():
            if component not in skip:
                self._load_model(component, model, source, skip)
        self._engines.load_masters(source, skip)
        self._load_copies(source, skip)
        self._optimizer_set().load(source, skip)
        for name, stateful in self.stateful.items():
            if name not in skip:
                self._load_stateful(name, stateful, source, skip)
        self._read_deferred(source, skip)

    def _load_model(self, component: str, model: ModuleIndex, source: CheckpointReader, skip: frozenset[str]) -> None:
        self._initial.adopt(component, model, source, skip)  # repeats the casts and resizes of the training
        load_tensors(component, model, source, skip)
        custom = [state for state in custom_modules(component, model) if state.key in source.values]
        for state in custom:
            state.load(source, tensors_of(component, model))
        if custom:  # the round trip through state_dict() may be lossy, for example if it casts to half precision
            self._indexes[component] = index_module(self.models[component])
            load_tensors(component, self._indexes[component], source, skip)

    def _load_copies(self, source: CheckpointReader, skip: frozenset[str]) -> None:
        weights = self._weights()
        restored = self._optimizer_set().saved_master_ids(source, skip)
        is_weight_skipped = not skip.isdisjoint([*self.models, *weights.parameters])
        for name, copies in self._copies.items():
            copies.load(name, weights, source, is_skipped=is_weight_skipped or name in skip, restored=restored)

    def _load_stateful(self, name: str, stateful: Any, source: CheckpointReader, skip: frozenset[str]) -> None:
        if isinstance(stateful, nn.Module) and f"kind/{name}" not in source.values:
            # Older versions saved every extra module like a model.
            load_tensors(name, index_module(stateful), source, skip)
            return
        if name in self._own_dtypes:
            self._own_dtypes[name].load(index_module(stateful), source.values.get(f"dtypes/{name}", {}))
        load_component(stateful, decode(source.values[name], _make_tensor_reader(name, stateful, source)))

    def _read_deferred(self, source: CheckpointReader, skip: frozenset[str]) -> None:
        """Read the state of engines, modules and the sampler into `_deferred`, without applying it yet."""
        self._deferred = []
        read = partial(placement.read, source)
        for path, adapter in self._engines.adapters.items():
            if path.partition("/")[0] not in skip and (engine_state := source.values.get(f"engine/{path}")) is not None:
                self._deferred.append(partial(adapter.load_state_dict, decode(engine_state, read)))
        for component, model in self._all_modules().items():
            if component not in skip:
                self._deferred += self._module_extras[component].read(component, model, source)
        if self._sampling_loader is not None and SAMPLER in source.values:
            saved = decode(source.values[SAMPLER], read)
            self._deferred.append(partial(self._sampling_loader.load_sampler_state, saved))

    def resume(self, source: CheckpointReader) -> list[str]:
        """Finish a load: restore DDP's buckets, run the deferred actions, and last restore the generators.

        All ranks must call this. Returns warnings about state that could not be restored.
        """
        warnings = [text for ddp in self._ddp for text in ddp.resume(source)]
        warnings += [text for name, copies in self._copies.items() for text in copies.describe_load(name)]
        self._requires_grad.load(self.parameters(), source)
        while self._deferred:
            self._deferred.pop()()
        for adapter in self._engines.adapters.values():
            adapter.after_load()
        return warnings + (self.streams.resume(source) if self.streams else [])

    # Describing the state

    @property
    def engines(self) -> EngineState:
        """What the models' engines hold, as of the last `flatten`."""
        return self._engines

    def engine_accumulating(self) -> bool:
        """Whether an engine is in the middle of accumulating gradients."""
        adapters = self._engines.adapters.values()
        return bool(adapters) and any(adapter.accumulating() for adapter in adapters)

    def inexact_resume_reasons(self) -> list[str]:
        """Return the reasons, known before the first step, why a resume cannot be exact."""
        warnings = [text for ddp in self._ddp for text in ddp.inexact_resume_reasons()]
        warnings += [
            f"{name}: its state_dict() omits state, which will not be saved; call persistent(True) on it first"
            for name, value in self.stateful.items()
            if isinstance(value, nn.Module) and any(map(_omits_state, value.modules()))
        ]
        warnings += [
            f"{name} updates flat partitions, so only its state and groups are saved, and not its custom state_dict()"
            for name, optimizer in with_nested(self.optimizers).items()
            if has_custom_state(optimizer) and name not in self._optimizer_set().custom_states()
        ]
        return warnings

    def module_indexes(self) -> Mapping[str, ModuleIndex]:
        """Return the contents of each model, as of the last `flatten`."""
        return self._indexes

    def parameters(self) -> dict[str, nn.Parameter]:
        """Return the parameters of all models by full name, as of the last `flatten`."""
        return {
            f"{component}/{name}": parameter
            for component, model in self._indexes.items()
            for name, parameter in model.parameters.items()
        }

    def weight_copies(self) -> list[torch.Tensor]:
        """Return the optimizers' copies of the weights, which a save includes. Waits for no device."""
        weights = self._weights()
        return [tensor for copies in self._copies.values() for tensor in copies.tensors(weights)]

    def passed_generators(self) -> dict[str, torch.Generator]:
        """Return the generators among the extras, by name."""
        return {name: value.generator for name, value in self.stateful.items() if isinstance(value, _Generator)}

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

    def unrestorable_changes(self) -> list[str]:
        """Return why a restarted script could not load the state of the last `flatten`, if it sets up as before."""
        return self._initial.unrestorable_changes(self._indexes)

    def layout(self) -> Layout:
        """Return the structure that a compatible checkpoint must have."""
        models = self._reindex()
        return Layout(
            models=list(self.models),
            stateful={name: _stored_class_name(value) for name, value in self.stateful.items()},
            tensors={
                name: [dtype_name(dtype, name), *shape] for name, (dtype, *shape) in self.parameter_shapes().items()
            }
            | self._initial.shapes(),
            optimizers={name: get_class_name(optimizer) for name, optimizer in self.optimizers.items()},
            groups={state.name: state.initial_names() for state in self._optimizer_set().states()},
            lazy=frozenset(
                name
                for component, model in models.items()
                for name, tensor in tensors_of(component, model).items()
                if is_lazy(tensor)
            ),
        )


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


def _is_plain_module(extra: Any) -> bool:
    """Whether an extra is saved like a model. One that overrides state_dict(), such as a metric, is not."""
    return isinstance(extra, nn.Module) and not any(overrides_state_dict(type(module)) for module in extra.modules())


def _require_state_dicts(stateful: Mapping[str, Any]) -> None:
    for name, value in stateful.items():
        if not (hasattr(value, "state_dict") and hasattr(value, "load_state_dict")):
            raise CheckpointError(f"{name} is a {type(value).__qualname__} without state_dict() and load_state_dict()")


def _state_of(stateful: Any) -> Any:
    state = stateful.state_dict()
    if isinstance(stateful, torch.optim.swa_utils.SWALR):
        state.pop("anneal_func", None)  # torch 2.6 includes this function, which the constructor sets
    return state


def _stored_class_name(value: Any) -> str:
    """Return the class name that checkpoints store. A class of zrun that was renamed keeps its first one."""
    return getattr(type(value), "zrun_stored_name", type(value).__qualname__.lstrip("_"))


def _omits_state(module: nn.Module) -> bool:
    """Whether this is a torchmetrics metric with non-persistent state, which is the default."""
    persistent = getattr(module, "_persistent", None)
    return isinstance(persistent, dict) and not all(persistent.values())


def _make_tensor_reader(name: str, stateful: Any, source: CheckpointReader) -> Callable[[str], torch.Tensor]:
    """Return a reader that gives each tensor its saved device, and the sharding that it has in the object.

    If one of zrun's own extras says with `zrun_copies_later` that it will copy a tensor into place by itself, that
    tensor is only *staged*, so that it need not take up memory on the device meanwhile.
    """
    templates: dict[str, torch.Tensor] = {}
    with suppress(Exception):  # it may have no state before training
        encode(stateful.state_dict(), name, templates)  # only to fill `templates` with the live tensors, by name

    def read(key: str) -> torch.Tensor:
        if hasattr(type(stateful), "zrun_copies_later") and stateful.zrun_copies_later(key):
            return placement.read_for_later_copy(source, key, templates.get(key))
        return placement.read(source, key, templates.get(key))

    return read


def _check_unique_names(shards: Sequence[Shard]) -> None:
    """Raise if two shards have the same name and offsets. A rank may hold several shards of one tensor."""
    if len({shard.name for shard in shards}) == len(shards):
        return
    seen: set[tuple[str, tuple[int, ...]]] = set()
    for shard in shards:
        offsets = shard.offsets if any(shard.offsets) else ()  # so that (0,) and (0, 0) count as equal
        place = (shard.name, offsets)
        if place in seen:
            raise CheckpointError(f"two tensors are both called {shard.name}")
        seen.add(place)
