"""The *record* in which a checkpoint stores one attribute. It is a dict with one of these keys:

    "state"       the result of the value's state_dict()
    "module"      the parameters and buffers of a module
    "generator"   the state of a random generator
    "tensors"     any other value, even a plain number
    "omitted"     why the value could not be saved, or "" for an unchanged value that a callback makes at every start

It may also have:

    "set_up"      whether the omitted object existed before the first step, so that a restart has it too
    "outline"     a description of the value that the set-up had given it, which shows an edit of the script
"""

from collections.abc import Mapping
from itertools import filterfalse
from typing import Any, Final

import torch
from torch import nn

from zrun.core.errors import CheckpointError, message_of
from zrun.restart.models.byte_view import dtype_name
from zrun.state.attributes.attribute_values import is_object
from zrun.state.attributes.attributes import MAX_TENSORS, MAX_VALUES, SELF, Attributes, holds_tensors, owner_of
from zrun.state.attributes.clocks import Clocks
from zrun.state.attributes.fingerprints import is_stateful
from zrun.state.attributes.packing import Packer
from zrun.state.attributes.survey import AttributeSurvey
from zrun.state.data import generators
from zrun.state.data.walker import CONTAINERS, Found, is_random_generator
from zrun.state.tensors.values import encode
from zrun.watch.objects.digests import is_dense
from zrun.watch.objects.proxies import is_dead_proxy
from zrun.watch.objects.shards import is_sharded

TOO_LONG: Final = f"has more than {MAX_VALUES} values or {MAX_TENSORS} tensors"
"""The end of the "omitted" reason of a value that is too large. Checkpoints store it, so the wording must stay."""


class Serializer:
    """Makes the record of an attribute.

    The `finder` lists the attributes of objects such as callbacks, which are their *owners*. One such listing is a
    `survey`, and each attribute in it an `entry`. An entry with the key SELF stands for its owner's own state_dict().
    """

    def __init__(self, finder: Attributes, clocks: Clocks) -> None:
        self._finder = finder
        self._clocks = clocks

    def serialize(
        self, survey: AttributeSurvey, entry: Found, *, is_late: bool
    ) -> tuple[dict[str, Any], list[torch.Tensor]]:
        """Return the record and its tensors, or raise CheckpointError.

        `is_late` says that the value was created during the training, so it will not exist when a restart restores.
        """
        label = "state_dict()" if entry.key == SELF else entry.key
        tensors: dict[str, torch.Tensor] = {}
        try:
            form, content = self._content_of(survey, entry)
            encode(content, label, tensors)  # fills `tensors`, and raises if the content cannot be stored
        except Exception as error:  # also from a state_dict() of the script; the rest is still worth saving
            is_explained = isinstance(error, CheckpointError)
            message = message_of(error)
            raise CheckpointError(message if is_explained else f"{label}: {type(error).__name__}: {message}") from None

        if form == "tensors" and len(tensors) > MAX_TENSORS:
            raise CheckpointError(f"{label} {TOO_LONG}")
        # The other forms are loaded into an existing object, which a restart would not have.
        if form != "tensors" and is_late:
            raise CheckpointError(f"{label} is created after the first step")
        for name, tensor in tensors.items():
            dtype_name(tensor.dtype, name)  # raises if a checkpoint cannot hold this dtype
            if not (is_dense(tensor) or is_sharded(tensor)):
                raise CheckpointError(f"{name} is not a dense tensor")
        return {form: content}, list(tensors.values())

    def _content_of(self, survey: AttributeSurvey, entry: Found) -> tuple[str, Any]:
        """Return the form in which a value is saved, and its content. Raises CheckpointError if it has none."""
        value = entry.value
        if isinstance(value, nn.Module):
            return "module", self._finder.tensors_of(value)
        if saves_state_dict(survey, entry):
            return "state", value.state_dict()
        if is_random_generator(value):
            return "generator", generators.get_state(value)

        # The survey stops early in a long container. Objects in its unexamined part could not be saved.
        if entry.path in survey.partly_examined_values and isinstance(value, CONTAINERS):
            raise CheckpointError(f"{entry.key} has more than {survey.max_items} objects, or {TOO_LONG}")
        if not values_in(value):  # the list is empty only if there are more than MAX_VALUES
            raise CheckpointError(f"{entry.key} {TOO_LONG}")
        if self._clocks.is_temporary_path(value, type(owner_of(entry)), entry.key):
            raise CheckpointError(f"{entry.key} names a temporary file, which a restart may not find")

        # `clocks` adjusts times, such as a callback's start time, for the new process. But a time that the script
        # itself restores from a checkpoint is meant to outlive the process, so it is kept as is.
        clocks = None if entry.key in self._finder.load_hook_names else self._clocks
        return "tensors", Packer(survey, entry, clocks).pack()


def saves_state_dict(survey: AttributeSurvey, entry: Found) -> bool:
    """Whether the value is saved through its state_dict().

    An object in `survey.paths` has been searched for attributes of its own, so only a reference to it is saved.
    """
    return entry.key == SELF or (is_stateful(entry.value) and id(entry.value) not in survey.paths)


def values_in(value: Any) -> list[Any]:
    """The value and everything inside it, or nothing if that is too much."""
    values = [value]
    for current in values:  # grows during the iteration
        if isinstance(current, CONTAINERS):
            if len(values) + len(current) > MAX_VALUES:
                return []
            items = list(current.values() if isinstance(current, dict) else current)
            values += filterfalse(is_dead_proxy, items)
    return values


# Reading records


def is_plain(record: Mapping[str, Any]) -> bool:
    """Whether the value is a flag, a counter or other data without tensors and objects."""
    return "tensors" in record and not holds_tensors(record["tensors"]) and not has_objects(record)


def has_objects(record: Mapping[str, Any]) -> bool:
    """Whether the value refers to objects, whose attributes have records of their own."""
    values = [record.get("tensors")]
    for value in values:  # grows during the iteration
        if is_object(value):
            return True
        if isinstance(value, CONTAINERS):
            values += value.values() if isinstance(value, dict) else value
    return False


def split_path(path: str) -> tuple[str, str]:
    """Return the owner's path and the attribute's name."""
    owner_path, _, key = path.rpartition(".")
    return owner_path, key


def are_equal(live: Any, saved: Any) -> bool:
    """Compare plain data. Anything else counts as different."""
    if is_dense(live) and is_dense(saved):
        return live.shape == saved.shape and live.dtype == saved.dtype and torch.equal(live, saved.to(live.device))
    try:
        return bool(live == saved)
    except Exception:  # such as a container of tensors or arrays
        return False
