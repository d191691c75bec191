"""Rebuilds from a checkpoint what the state_dict() methods of its unwrapped, unsharded components returned.

A *component* is one saved object, such as `model` or `optimizer:critic`. A checkpoint has tensors with names such as
`model/fc.weight`, and JSON values under these keys:

    model                        {"aliases": {a tied weight's name: the name under which it was saved}}
    optimizer                    {"kind": ..., "groups": [{"settings": ..., "names": [its parameters]}]}
    optimizer/model/fc.weight    the optimizer's state for that parameter
    optimizer/shared             its state that belongs to no parameter
    custom/...                   what an overridden `state_dict` of a module or an optimizer has added
    kind/NAME                    marks the component NAME as neither a model nor an optimizer
    progress                     zrun's own state, which is not exported

`decode` turns such a value back into Python objects, and gets the tensors in it from the function that it is given.
"""

import re
from contextlib import suppress
from functools import partial
from typing import Any, Final

import torch

from zrun.convert.lazy import defer, equal
from zrun.core.errors import CheckpointError
from zrun.core.strings.formatting import format_list
from zrun.formats.checkpoint.manifest import without_rank
from zrun.state.components.export_info import expand_shared, info_key
from zrun.state.components.optimizer import PARTITION_BOUND
from zrun.state.tensors.rank_values import RANKS
from zrun.state.tensors.reader import CheckpointReader, FrozenMissingError, describe_sources
from zrun.state.tensors.values import decode

_STAGE_SUFFIX: Final = re.compile(r"(:\d+)?:stage-\d+-of-\d+$")
"""The suffix of a pipeline stage's components, as in `model:stage-1-of-4`. A virtual stage's index may precede it."""


class NotPortableError(CheckpointError):
    """A component has no single state dict that describes it."""


class StateDicts:
    """Sorts a checkpoint's components into `models`, `optimizers` and `other_components`, and rebuilds each on request.

    The tensors of models and optimizers are placeholders, which read their data on demand. Whatever the user should
    know about the rebuilt state dicts is collected in `warnings`.
    """

    def __init__(self, source: CheckpointReader) -> None:
        self._source = source
        self._values = source.values
        self._overrides: list[dict[str, Any]] = list(source.manifest.values.get(RANKS, {}).values())
        """For each rank that differs from the others, the values in which it does."""
        self._per_rank_names = {plain for name in source.manifest.tensors if (plain := without_rank(name)) != name}
        """The names of the tensors that differ between ranks."""
        self.warnings: list[str] = []
        self.frozen_warnings: list[str] = []
        """Warnings about frozen tensors that were not found. An adapter's export does not need those tensors."""

        # A key with "/" is a part of a component, and one with "#", such as "#ranks", is the format's own metadata.
        components = [key for key in self._values if "/" not in key and "#" not in key and key != "progress"]
        models_and_optimizers = [
            key for key in components if f"kind/{key}" not in self._values and isinstance(self._values[key], dict)
        ]
        self.models = [key for key in models_and_optimizers if "aliases" in self._values[key]]
        self.optimizers = [key for key in models_and_optimizers if self._values[key].keys() >= {"kind", "groups"}]
        self.other_components = [key for key in components if key not in self.models + self.optimizers]

        self.stages: dict[str, list[str]] = {}
        """The saved components that make up each whole model."""
        for component in self.models:
            self.stages.setdefault(_STAGE_SUFFIX.sub("", component), []).append(component)

    def model_description(self, component: str) -> dict[str, Any]:
        """Return a model's description, with its Transformers config, its shared modules and its wrapper's prefix."""
        first_stage = self.stages.get(component, [component])[0]
        return dict(self._values.get(info_key(first_stage), {}))

    def is_model(self, component: str) -> bool:
        return component in self.stages or component in self.models

    def _placeholder(self, name: str) -> torch.Tensor:
        source = self._source
        return defer(source.shape(name), source.dtype(name), partial(source.read_whole_tensor, name))

    def _values_of_ranks(self, key: str) -> list[Any]:
        """Return the common value of `key`, followed by those of the ranks that have their own."""
        return [values[key] for values in (self._values, *self._overrides) if key in values]

    def _differs_between_ranks(self, component: str) -> bool:
        return len(self._values_of_ranks(component)) > 1 or any(
            name.startswith(f"{component}/") for name in self._per_rank_names
        )

    # Models

    def model(self, component: str) -> dict[str, Any]:
        """Return a model's state dict, with the stages of a pipeline merged. Raises NotPortableError."""
        state: dict[str, Any] = {}
        for stage in self.stages.get(component, [component]):
            stage_state = self._module(stage)
            for key in sorted(stage_state.keys() & state.keys()):
                if not equal(stage_state[key], state[key]):
                    raise NotPortableError(
                        f"several pipeline stages have a different {key}, so they do not form one model",
                        f"export each stage alone, as with --component {stage}",
                    )
            state |= stage_state
        return state

    def _module(self, component: str) -> dict[str, Any]:
        """Return the state dict of one saved module, which is a whole model or one stage."""
        prefix = f"{component}/"
        self._check_replicas(prefix)

        state, missing = self._module_tensors(prefix)
        state |= self._extra_entries(prefix)
        if missing:
            sources = describe_sources(self._source.folder, self._source.manifest)
            self.frozen_warnings.append(
                f"{len(missing)} frozen tensors of {component} were not exported ({format_list(missing, 3)}): the "
                f"checkpoint has only their checksums, and {sources}. "
                "Build the model as the script does, and load the export with strict=False"
            )

        # A tied or shared tensor was saved once. Give it its other names again.
        for saved_model in self._values_of_ranks(component):
            state |= {
                alias: state[saved_name]
                for alias, saved_name in saved_model["aliases"].items()
                if saved_name not in missing
            }
        # The same goes for all tensors of a submodule that the model has under several names.
        for alias, saved_name in expand_shared(state, self.model_description(component).get("shared", {})).items():
            state[alias] = state[saved_name]
        # Drop the prefix that a wrapper has added to all keys, so that the export loads into the unwrapped model.
        wrapper_prefix = self.model_description(component).get("prefix", "")
        return {key.removeprefix(wrapper_prefix): value for key, value in state.items()}

    def _module_tensors(self, prefix: str) -> tuple[dict[str, Any], list[str]]:
        """Return a module's parameters and buffers, and the keys of the frozen ones whose data cannot be found."""
        state: dict[str, Any] = {}
        missing: list[str] = []
        for name in self._source.manifest.tensors:
            key = name.removeprefix(prefix)
            if not name.startswith(prefix):
                continue
            if without_rank(name) != name:
                continue  # one rank's differing copy, such as `running_mean#rank-3`; `_check_replicas` reports those
            if "._extra_state" in key:
                continue  # `_extra_entries` exports it

            if not self._source.is_available(name):
                missing.append(key)
                continue
            # The inner tensors of a subclass are saved below its name, as in `fc.weight/scale`.
            if "/" in key.rpartition(".")[2]:
                raise NotPortableError(
                    f"{name} is part of a tensor subclass, such as a quantized weight",
                    "save this model from your script, or export its raw tensors without --format",
                )
            state[key] = self._placeholder(name)
        return state, missing

    def _extra_entries(self, prefix: str) -> dict[str, Any]:
        """Return what submodules have saved through `get_extra_state`, or through a `state_dict` of their own."""
        state: dict[str, Any] = {}
        for name, value in self._values.items():
            if name.startswith(prefix) and name.endswith("._extra_state"):
                # The root module's name is empty, so its `model/._extra_state` must become `_extra_state`.
                state[name.removeprefix(prefix).lstrip(".")] = decode(value, self._source.read_whole_tensor)
            # A wrapper's entries, which are saved as `name<Class>`, do not belong to the unwrapped model.
            elif name.startswith(f"custom/{prefix}") and not name.endswith(">"):
                state |= self._custom_entries(name.removeprefix(f"custom/{prefix}"), value)
        return state

    def _custom_entries(self, module: str, custom: dict[str, Any]) -> dict[str, Any]:
        """Decode the (key, value) pairs that the overridden `state_dict` of the submodule `module` has added."""

        def read_tensor(name: str) -> torch.Tensor:
            stored_name = custom["references"].get(name, name)  # it may have been saved under another name
            return self._source.read_whole_tensor(stored_name)

        state = {}
        for entry in custom["entries"]:
            # If the data of a frozen quantized weight is missing, entries such as its scale are left out with it.
            with suppress(FrozenMissingError):
                key, value = decode(entry, read_tensor)
                state[f"{module}.{key}" if module else key] = value
        return state

    def _check_replicas(self, prefix: str) -> None:
        """Buffers such as running statistics may differ between ranks, but weights must not."""
        differing = sorted(name for name in self._per_rank_names if name.startswith(prefix))
        optimizers = [variant for component in self.optimizers for variant in self._values_of_ranks(component)]
        trained = {name for optimizer in optimizers for group in optimizer["groups"] for name in group["names"]}
        for name in differing:
            # Without an optimizer, nothing tells weights from buffers, so any difference counts.
            if name in trained or name.endswith((".weight", ".bias")) or not trained:
                raise NotPortableError(
                    f"ranks hold different tensors named {name}, so they do not form one model",
                    "without --format, every rank's copy is exported",
                )
        if differing:
            self.warnings.append(f"buffers such as {differing[0]} differ between ranks; the first rank's were exported")

    # Optimizers and other components

    def optimizer(self, component: str, *, by_name: bool) -> dict[str, Any]:
        """Return an optimizer's state dict.

        Parameters are numbered as in Optimizer.state_dict(), or named as in DCP. Raises NotPortableError.
        """
        if self._differs_between_ranks(component):
            raise NotPortableError(f"{component} differs between ranks")
        groups = self._values[component]["groups"]
        names = [name for group in groups for name in group["names"]]
        if self._has_own_layout(component, names):
            raise NotPortableError(f"{component} has a state_dict() layout of its own")

        # `keys` maps a saved name such as "model/fc.weight" to its exported key: "fc.weight", or a number.
        several_models = len({name.partition("/")[0] for name in names}) > 1
        keys = {
            name: self._parameter_name(name, several_models) if by_name else index for index, name in enumerate(names)
        }
        encoded_states = {key: self._values.get(f"{component}/{name}") for name, key in keys.items()}
        # This marker stands for a state of DeepSpeed's or FSDP1's flat tensors that cannot be split by parameter.
        if PARTITION_BOUND in encoded_states.values():
            raise NotPortableError(f"{component} has state that fits only its engine's partitions")
        # These engines flatten the parameters, so the exported numbers may not follow the script's own order.
        if not by_name and self._source.manifest.strategy.startswith(("deepspeed", "fsdp1")):
            self.warnings.append(f"to load {component}, list the parameters of each group in the model's order")

        state = {key: decode(value, self._placeholder) for key, value in encoded_states.items() if value is not None}
        return {
            "state": state | decode(self._values.get(f"{component}/shared", {}), self._source.read_whole_tensor),
            "param_groups": [
                decode(group["settings"], self._source.read_whole_tensor)
                | {"params": [keys[name] for name in group["names"]]}
                for group in groups
            ],
        }

    def _has_own_layout(self, component: str, parameter_names: list[str]) -> bool:
        """Return whether an optimizer wraps others, overrides `state_dict`, or updates tensors that were not saved."""
        if any(key.startswith(f"{component}/inner:") for key in self._values):
            return True
        return f"custom/{component}" in self._values or not all(map(self._source.has_tensor, parameter_names))

    def _parameter_name(self, name: str, several_models: bool) -> str:
        """Return DCP's name for a parameter. Several models are named as if they were in a ModuleDict.

        So `model:critic/fc.weight` becomes `critic.fc.weight` among several models, and otherwise `fc.weight`.
        """
        component, _, name_in_model = name.partition("/")
        name_in_model = name_in_model.removeprefix(self.model_description(component).get("prefix", ""))
        return f"{component.partition(':')[2] or component}.{name_in_model}" if several_models else name_in_model

    def decode_other_component(self, component: str) -> Any:
        if self._differs_between_ranks(component):
            self.warnings.append(f"{component} differs between ranks; the first rank's was exported")
        return decode(self._values[component], self._source.read_whole_tensor)
