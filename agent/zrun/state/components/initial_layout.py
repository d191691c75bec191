"""Repeats at a resume what training has done to a model's tensors, apart from changing their values.

A restarted script builds its model as it was at first, and a load only copies values into it. Three independent classes
each remember one aspect of the initial model, record at a save how it has changed, and repeat that change at a load:

    InitialLayout       resized or new buffers, such as a growing memory bank, and cast parameters
    RequiresGradFlags   frozen or unfrozen parameters
    OwnModuleDtypes     casts in a module that is saved through its own state_dict()
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from zrun.restart.models.byte_view import dtype_name, dtype_of
from zrun.restart.models.module import ModuleIndex
from zrun.state.tensors import placement
from zrun.state.tensors.reader import CheckpointReader
from zrun.watch.objects.shards import inner_tensors, is_sharded, is_wrapper

INITIAL_SHAPES_KEY: Final = "began"
"""A key in a checkpoint's `values`, its data other than tensors. It says how a model's changed tensors began.

Each has its initial [dtype, *shape], or None if training has created it.
"""

_REQUIRES_GRAD_KEY: Final = "freed/parameters"
"""Key in the values: `requires_grad` of each parameter for which it has changed."""

_Form = tuple[torch.dtype, tuple[int, ...]]
"""A tensor's dtype and shape."""


class InitialLayout:
    """The initial shapes and dtypes of the models' tensors. Create it before training.

    Say that a buffer grows from [0, 8] to [500, 8]:

    1. A save stores the result of `changed`, which says that the buffer began as [0, 8].
    2. The restarted script builds [0, 8] again. The restore compares `shapes` with the saved record, and so knows that
       the difference comes from training, and not from an edit of the script.
    3. `adopt` resizes the buffer to [500, 8], so that the saved tensor can be loaded into it.

    Tensors are named `<component>/<name>`, such as `model/fc.weight`. A ModuleIndex lists one model's tensors.
    """

    def __init__(self, models: Mapping[str, ModuleIndex]) -> None:
        self._initial_buffers = {
            key: _form_of(tensor)
            for component, model in models.items()
            for name, buffer in model.buffers.items()
            for key, tensor in inner_tensors(f"{component}/{name}", buffer).items()
        }
        """The initial dtype and shape of each buffer. A tensor subclass counts as the plain tensors inside it."""

        self._initial_parameters = _parameter_forms(models)
        self._lazy = {
            f"{component}/{name}"
            for component, model in models.items()
            for name, parameter in model.parameters.items()
            if is_lazy(parameter)
        }
        """The parameters of modules such as LazyLinear, which have no shape before the first forward pass."""
        self._cast_by_load: set[str] = set()
        """The parameters that `adopt` has cast.

        If that load fails, an older checkpoint is tried. It must be compared with their dtypes from before the cast.
        """

    def rename(self, rename: Callable[[str], str]) -> None:
        """Track each tensor under the name that `rename` returns for its present one."""
        self._initial_buffers = {rename(name): form for name, form in self._initial_buffers.items()}
        self._initial_parameters = {rename(name): form for name, form in self._initial_parameters.items()}
        self._lazy = set(map(rename, self._lazy))
        self._cast_by_load = set(map(rename, self._cast_by_load))

    def shapes(self) -> dict[str, list[Any]]:
        """Return the initial [dtype, *shape] of every buffer, and of the parameters that a load has cast."""
        cast = {name: initial for name, initial in self._initial_parameters.items() if name in self._cast_by_load}
        return {name: _encode_form(name, initial) for name, initial in (self._initial_buffers | cast).items()}

    def changed(self, component: str, model: ModuleIndex) -> dict[str, Any]:
        """Return the checkpoint values for resized or cast buffers, and for cast parameters."""
        initial_shapes: dict[str, Any] = {}
        for name, buffer in model.buffers.items():
            initial = self._initial_buffers.get(f"{component}/{name}")
            # A wrapper is a tensor subclass that holds other tensors, such as a quantized weight.
            if not (is_lazy(buffer) or is_wrapper(buffer)) and initial != _form_of(buffer):
                initial_shapes[name] = _encode_form(name, initial) if initial is not None else None

        for name, parameter in model.parameters.items():
            initial = self._initial_parameters.get(f"{component}/{name}")
            if initial is None:
                continue  # as for a lazy or added parameter, which has no initial form to compare with
            initial_dtype, initial_shape = initial
            was_only_cast = initial_dtype != parameter.dtype and initial_shape == parameter.shape
            # A load can repeat only the cast of a plain, unsharded parameter. `unrestorable_changes` reports the rest.
            if was_only_cast and model.can_cast(parameter):
                initial_shapes[name] = _encode_form(name, initial)
        return {INITIAL_SHAPES_KEY: initial_shapes} if initial_shapes else {}

    def unrestorable_changes(self, models: Mapping[str, ModuleIndex]) -> list[str]:
        """Describe the parameters that training has added, removed or changed in a way that `adopt` cannot repeat."""
        current_forms = _parameter_forms(models)
        repeatable = {
            f"{component}/{name}"
            for component, model in models.items()
            for name in self.changed(component, model).get(INITIAL_SHAPES_KEY, ())
        }

        descriptions = [f"{name} was removed" for name in self._initial_parameters if name not in current_forms]
        for name, form in current_forms.items():
            initial = self._initial_parameters.get(name)
            if initial is None and name not in self._lazy:
                descriptions.append(f"{name} was added")
            elif initial is not None and initial != form and name not in repeatable:
                descriptions.append(f"{name} has changed from {_describe(initial)} to {_describe(form)}")
        return descriptions

    def adopt(self, component: str, model: ModuleIndex, source: CheckpointReader, skip: Collection[str]) -> None:
        """Give the model's tensors the forms that they have in `source`. Those in `skip` are not cast or resized."""
        for name, tensor in (model.parameters | model.buffers).items():
            if is_lazy(tensor) and source.has_tensor(full_name := f"{component}/{name}"):
                tensor.materialize(source.shape(full_name), dtype=source.dtype(full_name))

        self._cast_parameters(component, model, source, skip)
        self._resize_buffers(component, model, source, skip)

    def _cast_parameters(
        self, component: str, model: ModuleIndex, source: CheckpointReader, skip: Collection[str]
    ) -> None:
        for name, parameter in model.parameters.items():
            full_name = f"{component}/{name}"
            if full_name in skip or not source.has_tensor(full_name) or source.dtype(full_name) == parameter.dtype:
                continue
            if model.can_cast(parameter):
                _cast(parameter, source.dtype(full_name))
                self._cast_by_load.add(full_name)

    def _resize_buffers(
        self, component: str, model: ModuleIndex, source: CheckpointReader, skip: Collection[str]
    ) -> None:
        """Create, resize or remove buffers, so that the model has those of the checkpoint."""
        # The saved names include the buffers that training has created, which the model lacks so far. They are created
        # in the saved order, because model.buffers() must yield the same sequence on all ranks.
        changed_names = source.values[component].get(INITIAL_SHAPES_KEY, ())
        for name in dict.fromkeys([*changed_names, *model.buffers]):
            full_name = f"{component}/{name}"
            buffer = model.buffers.get(name)
            if name in model.parameters:
                continue  # the saved names also include the cast parameters
            if full_name in skip:
                continue
            if buffer is not None and (is_lazy(buffer) or is_wrapper(buffer)):
                continue  # it has no data of its own to resize

            if source.has_tensor(full_name):
                _resize_buffer(model, name, source, full_name)
            elif full_name not in self._initial_buffers:
                # Neither the checkpoint nor the script has it, so it is left from the failed load of a newer one.
                model.set_buffer(name, None)


def _resize_buffer(model: ModuleIndex, name: str, source: CheckpointReader, full_name: str) -> None:
    """Give the model's buffer `name` the form that `full_name` has in the checkpoint. Create it if it is missing."""
    buffer = model.buffers.get(name)
    shape = source.shape(full_name)
    dtype = source.dtype(full_name)
    if buffer is not None and (is_sharded(buffer) or _form_of(buffer) == (dtype, shape)):
        return  # a sharded buffer cannot be replaced by a plain one, and one with the right form needs no change

    # A buffer goes to the model's device, unless it was kept apart, like a CPU buffer of a GPU model.
    device = placement.find_device(source, full_name)
    if device is None or device.type == model.device.type:
        device = model.device

    resized = torch.zeros(shape, dtype=dtype, device=device)
    if buffer is not None and (buffer.dtype, buffer.device) == (dtype, resized.device):
        # In place: DDP may hold a reference.
        buffer.set_(resized.untyped_storage(), 0, resized.shape, resized.stride())
    else:
        model.set_buffer(name, resized)


class RequiresGradFlags:
    """Tracks the parameters that training freezes or unfreezes. Create it before training."""

    def __init__(self, models: Mapping[str, ModuleIndex]) -> None:
        self._initial_flags = {
            f"{component}/{name}": parameter.requires_grad
            for component, model in models.items()
            for name, parameter in model.parameters.items()
        }
        self._toggled: set[str] = set()
        """Parameters whose flag was ever seen to differ. It is saved from then on, even if it changes back."""

    def rename(self, rename: Callable[[str], str]) -> None:
        """Track each tensor under the name that `rename` returns for its present one."""
        self._initial_flags = {rename(name): flag for name, flag in self._initial_flags.items()}
        self._toggled = set(map(rename, self._toggled))

    def save(self, parameters: Mapping[str, nn.Parameter]) -> dict[str, Any]:
        """Return the checkpoint values for parameters whose `requires_grad` has changed."""
        current = {name: parameter.requires_grad for name, parameter in parameters.items()}
        self._toggled |= {name for name, flag in current.items() if flag != self._initial_flags.get(name, flag)}
        return {_REQUIRES_GRAD_KEY: {name: flag for name, flag in current.items() if name in self._toggled}}

    def load(self, parameters: Mapping[str, nn.Parameter], source: CheckpointReader) -> None:
        """Restore the `requires_grad` flags. Call it after restoring DDP's buckets, which needs the initial flags."""
        for name, flag in source.values.get(_REQUIRES_GRAD_KEY, {}).items():
            if name in parameters:
                parameters[name].requires_grad = flag
                self._toggled.add(name)


class OwnModuleDtypes:
    """Tracks casts in a module that zrun saves through its own state_dict(). Create it before training.

    load_state_dict() copies into the existing tensors, and so would silently undo a cast. `load` repeats the cast.
    """

    def __init__(self, model: ModuleIndex) -> None:
        self._initial_dtypes = {name: tensor.dtype for name, tensor in (model.parameters | model.buffers).items()}

    def changed(self, model: ModuleIndex) -> dict[str, str]:
        """Return the name of the dtype of each tensor that has been cast."""
        return {
            name: dtype_name(tensor.dtype, name)
            for name, tensor in (model.parameters | model.buffers).items()
            if tensor.dtype != self._initial_dtypes.get(name, tensor.dtype)
        }

    def load(self, model: ModuleIndex, saved: Mapping[str, str]) -> None:
        """Repeat the casts that `changed` has returned, and undo any other."""
        for name, tensor in (model.parameters | model.buffers).items():
            wanted = dtype_of(saved[name], name) if name in saved else self._initial_dtypes.get(name, tensor.dtype)
            if wanted != tensor.dtype and model.can_cast(tensor):
                _cast(tensor, wanted)


def _cast(tensor: torch.Tensor, dtype: torch.dtype) -> None:
    """Cast in place, as Module.to() does: optimizers and tied layers refer to this object."""
    tensor.requires_grad = tensor.requires_grad and (dtype.is_floating_point or dtype.is_complex)
    tensor.data = tensor.data.to(dtype)
    if tensor.grad is not None:
        tensor.grad.data = tensor.grad.data.to(dtype)


def _parameter_forms(models: Mapping[str, ModuleIndex]) -> dict[str, _Form]:
    forms: dict[str, _Form] = {}
    for component, model in models.items():
        for name, parameter in model.parameters.items():
            for key, tensor in inner_tensors(f"{component}/{name}", parameter).items():
                shape, dtype = model.describe(tensor)
                forms[key] = dtype, shape
    return forms


def _describe(form: _Form) -> str:
    dtype, shape = form
    return f"{str(dtype).removeprefix('torch.')}{list(shape)}"


def _form_of(buffer: torch.Tensor) -> _Form:
    return buffer.dtype, tuple(buffer.shape)


def _encode_form(name: str, form: _Form) -> list[Any]:
    """Return [dtype, *shape] for JSON. The tensor's `name` is only for the error about an unsupported dtype."""
    dtype, shape = form
    return [dtype_name(dtype, name), *shape]
