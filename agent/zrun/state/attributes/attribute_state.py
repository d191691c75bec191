"""Saves what a training keeps in attributes, such as counters, buffered batches and averaged weights.

Each attribute gets a fingerprint when training begins. From its first change on it is saved, or else reported. What
stays unchanged, such as a vocabulary or a large frozen model, is left to the restarted script. `restoration` decides
which of the saved values a resume puts back.

This serves Trainer and Lightning. An *owner* is an object whose attributes are saved, such as a callback. The *finder*
lists the attributes, and one such listing is a *survey*. *Start hooks* are the callbacks for the start of training and
of an epoch. The state has a record for each path `owner.attribute`, with one of these keys:

    "state"       the result of the value's state_dict()
    "module"      the parameters and buffers of a module
    "generator"   the state of a random generator
    "tensors"     any other value, even a plain number
    "omitted"     why the value could not be saved; empty if a start hook has made it and it has not changed since

A record's "outline" describes the value that the set-up gave the attribute, so that a resume notices an edit.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

import torch
from torch import nn

from zrun.core.errors import CheckpointError, message_of
from zrun.restart.models.byte_view import dtype_name
from zrun.restart.resume.model_changes import NOT_RESTORED
from zrun.restart.verify.results import FoundRisk, Risk
from zrun.state.attributes import edits, hook_counts
from zrun.state.attributes.attribute_values import Packer, can_be_built
from zrun.state.attributes.attributes import (
    MAX_TENSORS,
    MAX_VALUES,
    SELF,
    Attributes,
    AttributeSurvey,
    is_stateful,
    owner_of,
)
from zrun.state.attributes.clocks import Clocks
from zrun.state.attributes.method_source import MethodSource
from zrun.state.attributes.restoration import HINT, TOO_LONG, Restoration
from zrun.state.audit import attribute_record
from zrun.state.data import generators
from zrun.state.data.walker import CONTAINERS, Found, attributes_of, is_generator
from zrun.state.tensors.values import encode
from zrun.watch.guard import Guard
from zrun.watch.objects.digests import is_dense
from zrun.watch.objects.shards import address, is_sharded
from zrun.watch.rank.context import current_rank

_SMALL_BYTES: Final = 16 << 20
"""Smaller tensors are saved even if they never change, because the script may not have seeded them."""
_HOOKS: Final = "hooks"
"""The key of the hook counts in the state. It is no attribute's path, because it has no dot."""
_HOOKS_HINT: Final = (
    "Register hooks when training begins. If a restored flag keeps the script from registering one again, exempt the "
    "flag with --set checkpoint.transient=NAME; `zrun describe` lists the restored attributes."
)


class LoadedAttributes:
    """Notes which attributes the framework's checkpoint sets. A resume from zrun's state does not load it again."""

    def __init__(self) -> None:
        self.was_loaded = False
        self.paths: set[str] = set()
        self._after_load: dict[str, Any] = {}
        """The fingerprint of each attribute just after the framework's latest load."""

    @contextmanager
    def watching(self, find: Callable[[], Attributes], guard: Guard) -> Iterator[None]:
        """Surround a step of the loading. `guard` covers the bookkeeping."""
        self.was_loaded = True
        before = None
        with guard:
            finder = find()
            before = _states(finder.find())

        yield
        if before is not None:
            with guard:
                self._after_load = _states(finder.find())
                self.paths |= {path for path, state in self._after_load.items() if state != before.get(path)}

    def is_derived(self, entry: Found, state: Any) -> bool:
        """Whether a start hook may have computed this number from what was loaded into the same owner."""
        owner = entry.path.rpartition(".")[0]
        is_numeric = isinstance(entry.value, (int, float, torch.Tensor))
        is_new = is_numeric and state != self._after_load.get(entry.path)
        return is_new and any(path.startswith(f"{owner}.") for path in self.paths)


class AttributeState:
    """Saves and restores the attributes that `finder` lists, as an extra of the training's state.

    The hooks for the start of training and of an epoch run again after a resume, create objects and reset values. So
    a resume takes several calls from the framework's integration:

    1. `load_state_dict` only keeps the records, such as `callback.count` = 70.
    2. A start hook sets `self.count = 0`, and `apply(final=False)` sets it to 70. This may happen several times.
    3. `apply(final=True)` sets it once more before training goes on, and reports what could not be restored.

    If the framework's checkpoint restores something that cannot be saved here, `unsavable_reason` says what, and from
    the first epoch on `state_dict` raises CheckpointError. With `restores_state_dicts`, that includes the owners'
    state_dict(). Unchanged tensors of the owner named `data` are never saved, because they may be this rank's part of
    the data.

    Fingerprints are taken up to three times before the first step. Each time, some new values are chosen for saving
    even if they never change again:

        the constructor   values with small tensors
        training_began    values with tensors
        epoch_began       all values, at its first call
    """

    zrun_stored_name: Final = "Holdings"
    """The name under which checkpoints know this class."""

    def __init__(
        self,
        finder: Attributes,
        *,
        data: str = "",
        restores_state_dicts: bool = False,
        loaded: LoadedAttributes | None = None,
    ) -> None:
        self.unsavable_reason: str | None = None
        self.restored: dict[str, Any] = {}
        """By `owner.attribute`: a `state`, a `module`, a `generator`, any other value as `tensors`, or `omitted`."""

        self._finder = finder
        self._restores_state_dicts = restores_state_dicts
        self._loaded = loaded or LoadedAttributes()
        self._source = MethodSource()
        self._clocks = Clocks(self._source)

        self._initial: dict[str, tuple[type, type, Any]] = {}
        """By path: the owner's class, the value's class and the fingerprint, as last taken before the first step."""
        self._objects: dict[str, type] = {}
        """The objects that the set-up and the start hooks create, by path. A restart has them too."""
        self._paths_to_save: set[str] = set()
        """The paths that every state saves from now on."""
        self._created: set[str] = set()
        """What a start hook has created, and cannot be saved. It is no loss if the hook creates it again."""

        self._has_begun_epoch = False
        """Whether the first epoch has begun."""
        self._has_stepped = False
        self._restoration: Restoration | None = None
        self._saved_hooks: dict[str, int] | None = None
        """How many hooks were registered at the save. None unless a restored state has these counts."""
        self._resumed_hooks: dict[str, int] | None = None
        """How many hooks were registered at the end of the restore."""

        survey = self._take_fingerprints(
            lambda path, tensors: _is_small(tensors) and not path.startswith(f"{data}."), by_hook=False
        )
        self._outlines = self._outline(survey)

    def training_began(self) -> None:
        """Call after start hooks that ran on restored weights. Their new tensors get saved, but not plain values."""
        self._take_fingerprints(lambda _, tensors: bool(tensors))

    def epoch_began(self) -> None:
        if not self._has_begun_epoch:
            self._has_begun_epoch = True
            self._take_fingerprints(lambda *_: True)

    def step_ended(self) -> None:
        """After the first step only, compare the hooks with those at the save, and record what was restored."""
        if self._has_stepped:
            return
        self._has_stepped = True
        self._record()
        if self._saved_hooks is not None and self._resumed_hooks is not None:
            now = hook_counts.count_hooks(self._finder)
            for difference in hook_counts.differences(self._saved_hooks, self._resumed_hooks, now):
                current_rank().report_risk(NOT_RESTORED, f"after the resume, {difference}", _HOOKS_HINT)

    def _take_fingerprints(
        self, saves: Callable[[str, list[torch.Tensor]], bool], *, by_hook: bool = True
    ) -> AttributeSurvey:
        """Take new fingerprints. `saves` decides whether a value that is new since the last ones is saved."""
        paths_built_by_restore = self._restoration.built if self._restoration is not None else set()
        survey = self._finder.find(lambda path, _: path in paths_built_by_restore)
        for path, entry in (*survey.owners.items(), *survey.attributes.items()):
            if path not in paths_built_by_restore:
                self._objects[path] = type(entry.value)

        for path, entry in survey.attributes.items():
            fingerprint = survey.state_of(entry)
            if self._initial.get(path) == fingerprint:
                continue
            self._initial[path] = fingerprint

            value = entry.value
            leaves = _leaves(self._finder.tensors_of(value) if isinstance(value, nn.Module) else value)
            tensors = [leaf for leaf in leaves if isinstance(leaf, torch.Tensor) and not self._finder.is_known(leaf)]
            was_loaded = path in self._loaded.paths
            wanted = saves(path, tensors) or was_loaded or self._loaded.is_derived(entry, fingerprint)
            if _is_exported(survey, entry) or is_generator(value):
                self._paths_to_save.add(path)
            elif wanted or by_hook or entry.key in self._finder.loaded:
                self._check_savable(survey, entry, wanted=wanted, by_hook=by_hook)
        return survey

    def _check_savable(self, survey: AttributeSurvey, entry: Found, *, wanted: bool, by_hook: bool) -> None:
        """Try to serialize a value before the first step, and act on the outcome:

        it works, and the value is `wanted`                   every state saves it
        it fails, and a start hook has set it (`by_hook`)     a restart is expected to make it again
        it fails, and the framework's checkpoint restores it  zrun gives up saving, as its resume would be the worse one

        The last case has two signs. `_loaded.paths` has the attributes that a load was seen to change, and
        `_finder.loaded` has the names that the script's load hooks mention.
        """
        try:
            self._serialize(survey, entry)
        except CheckpointError as error:
            if by_hook:
                self._created.add(entry.path)
            is_frameworks = entry.key in self._finder.names(owner_of(entry)).inherited
            was_loaded = entry.path in self._loaded.paths and not is_frameworks
            may_be_loaded = entry.key in self._finder.loaded and not callable(entry.value)
            if was_loaded or (may_be_loaded and not self._finder.is_owner(entry.value)):
                self._report(entry, str(error), is_loaded=True)
        else:
            if wanted:
                self._paths_to_save.add(entry.path)

    def _outline(self, survey: AttributeSurvey) -> dict[str, Any]:
        """Describe the values that the set-up has made. After a load they are not the script's own any more."""
        if self._loaded.was_loaded:
            return {}

        outlines = {}
        for path, entry in survey.attributes.items():
            with suppress(Exception):  # an object may have no state yet
                outlines[path] = edits.outline(entry.value.state_dict() if is_stateful(entry.value) else entry.value)
        return outlines

    def _is_late(self, path: str, value: Any) -> bool:
        """Whether the object was created after the set-up and the start hooks, so that a restart would lack it."""
        return self._objects.get(path) is not type(value)

    # Saving

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = {}
        addresses_in_state_dicts: set[int] = set()
        survey = self._finder.find(self._is_late)

        for path, entry in survey.attributes.items():
            if path not in self._paths_to_save and self._initial.get(path) == survey.state_of(entry):
                if path in self._created:
                    state[path] = {"omitted": ""}
                continue

            self._paths_to_save.add(path)  # even if it returns to its first value
            try:
                record, tensors = self._serialize(survey, entry)
            except CheckpointError as error:
                # "set_up" tells the restore that a restarted script has this object too, though without its changes.
                is_set_up = not isinstance(entry.value, CONTAINERS) and not self._is_late(path, entry.value)
                state[path] = {"omitted": str(error), "set_up": is_set_up and not isinstance(entry.value, str)}
                self._report(entry, str(error))
                continue

            addresses = set(map(address, tensors))
            if "state" in record:
                is_needed = bool(record["state"])
                addresses_in_state_dicts |= addresses - {0}
            else:
                # Tensors that a state_dict() has returned already are not saved a second time.
                is_needed = not addresses or not addresses <= addresses_in_state_dicts
            if is_needed:
                state[path] = record
                if path in self._outlines:
                    record["outline"] = self._outlines[path]

        self._report_unreachable(survey, state)
        if self.unsavable_reason is not None and self._has_begun_epoch:
            raise CheckpointError(self.unsavable_reason)
        hooks = hook_counts.count_hooks(self._finder)
        return state | ({_HOOKS: hooks} if hooks else {})

    def _serialize(self, survey: AttributeSurvey, entry: Found) -> tuple[dict[str, Any], list[torch.Tensor]]:
        """Return what to save, and its tensors, or raise CheckpointError."""
        label = "state_dict()" if entry.key == SELF else entry.key
        tensors: dict[str, torch.Tensor] = {}
        try:
            form, content = self._content_of(survey, entry)
            encode(content, label, tensors)
        except Exception as error:  # also from a state_dict() of the script; the rest is still worth saving
            is_explained = isinstance(error, CheckpointError)
            message = message_of(error)
            raise CheckpointError(message if is_explained else f"{label}: {type(error).__name__}: {message}") from None

        if form == "tensors" and len(tensors) > MAX_TENSORS:
            raise CheckpointError(f"{label} {TOO_LONG}")
        if form != "tensors" and self._is_late(entry.path, entry.value):
            raise CheckpointError(f"{label} is created after the first step")
        for name, tensor in tensors.items():
            if not (dtype_name(tensor.dtype, name) and (is_dense(tensor) or is_sharded(tensor))):
                raise CheckpointError(f"{name} is not a dense tensor")
        return {form: content}, list(tensors.values())

    def _content_of(self, survey: AttributeSurvey, entry: Found) -> tuple[str, Any]:
        """Return the form in which a value is saved, and its content. Raises CheckpointError if it has none."""
        value = entry.value
        if isinstance(value, nn.Module):
            return "module", self._finder.tensors_of(value)
        if _is_exported(survey, entry):
            return "state", value.state_dict()
        if is_generator(value):
            return "generator", generators.get_state(value)

        # `cut` has the values that the survey has examined only in part.
        if entry.path in survey.cut and isinstance(value, CONTAINERS):
            raise CheckpointError(f"{entry.key} has more than {survey.max_items} objects, or {TOO_LONG}")
        if not _leaves(value):
            raise CheckpointError(f"{entry.key} {TOO_LONG}")
        if self._clocks.is_temporary_path(value, type(owner_of(entry)), entry.key):
            raise CheckpointError(f"{entry.key} names a temporary file, which a restart may not find")

        # What a load hook restores is meant to outlive the process.
        judge = None if entry.key in self._finder.loaded else self._clocks
        return "tensors", Packer(survey, entry, judge).pack()

    def _report_unreachable(self, survey: AttributeSurvey, state: dict[str, Any]) -> None:
        """Report the objects that the walk has not reached, and those that a restart could not build."""
        if not survey.is_complete and self._has_begun_epoch:
            message = (
                f"the script holds too many objects, so the attributes in {next(reversed(survey.cut))} are not saved"
            )
            FoundRisk(Risk.STATE_NOT_SAVED, message, HINT).report(current_rank())

        for path, entry in survey.owners.items():
            owner = entry.value
            if entry.holder is None or isinstance(owner, nn.Module) or not self._is_late(path, owner):
                continue
            paths = (f"{path}.{name}" for name in attributes_of(owner))
            lacking = [
                member_path
                for member_path in paths
                if member_path not in state and not self._finder.is_exempt(member_path, owner)
            ]
            if lacking or not can_be_built(type(owner)):
                attribute = next(holder for holder in (entry, *entry.holders()) if holder.is_attribute)
                reason = f"{attribute.key} has a {type(owner).__name__} that is created after the first step"
                self._report(attribute, f"{reason} and cannot be built from its attributes")

    def _report(self, entry: Found, reason: str, *, is_loaded: bool = False) -> None:
        """Report an attribute that cannot be saved, or give up saving if the framework's checkpoint restores it."""
        owner = owner_of(entry)
        label = type(owner).__name__
        if entry.key == SELF:
            is_loaded = self._restores_state_dicts
        elif not self._finder.loaded.isdisjoint(re.findall(r"\.(\w+)", entry.path)):
            # A load hook of the script sets this attribute, or one of the attributes that hold it.
            is_loaded = True

        if is_loaded:
            self.unsavable_reason = f"{label}.{reason}, and the framework's checkpoint restores it"
        elif self._has_begun_epoch and entry.key not in self._finder.names(owner).framework:
            name = "state_dict()" if entry.key == SELF else entry.key
            message = f"{label}.{name} changed during training but is not saved"
            FoundRisk(Risk.STATE_NOT_SAVED, message, f"{label}.{reason}. {HINT}").report(current_rank())

    # Restoring

    def zrun_copies_later(self, name: str) -> bool:
        """Whether `apply` copies this saved tensor, so that it need not take up memory on the device until then."""
        form = re.search(r"/(state|tensors|module)(/|$)", name)
        return form is not None and form[1] != "state"

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.restored = dict(state)
        # A state without outlines may be from a release that did not count hooks.
        counted = _HOOKS in state or any("outline" in record for record in state.values())
        self._saved_hooks = self.restored.pop(_HOOKS, {}) if counted else None
        self._restoration = Restoration(self._finder, self.restored, self._outlines, self._source, self._clocks)

    def apply(self, *, final: bool, quiet: bool = False) -> None:
        """Put the restored state into the attributes. The `final` call reports what does not fit, unless `quiet`."""
        restoration = self._restoration
        if restoration is None or restoration.is_over:
            return
        self._paths_to_save |= restoration.apply(set_up=self._created | self._paths_to_save, final=final)
        if final:
            self.restored = {}
            self._resumed_hooks = hook_counts.count_hooks(self._finder)
            self._record()
            restoration.report(quiet=quiet)

    def _record(self) -> None:
        """Record for `zrun describe` what was restored, what was not, and what zrun sees only in part."""
        if current_rank().rank != 0:
            return
        survey = self._finder.find(self._is_late)
        unseen = {
            path: f"only a sample of its {len(container)} items is examined"
            for path, container in _sampled_containers(survey).items()
        }
        unseen |= {path: f"zrun sees only a part of a {type(value).__name__}" for path, value in survey.opaque.items()}

        restoration = self._restoration
        if restoration is None:
            attribute_record.write([], {}, unseen)
        else:
            attribute_record.write(sorted(restoration.restored), restoration.left | restoration.problems, unseen)


def _states(survey: AttributeSurvey) -> dict[str, Any]:
    """Fingerprint the attributes, apart from iterators, which count as changed whenever they are looked at."""
    attributes = survey.attributes.items()
    return {path: survey.state_of(entry) for path, entry in attributes if not isinstance(entry.value, Iterator)}


def _is_exported(survey: AttributeSurvey, entry: Found) -> bool:
    """Whether the value is saved through its state_dict(), and not as a reference to an owner."""
    return entry.key == SELF or (is_stateful(entry.value) and id(entry.value) not in survey.paths)


def _sampled_containers(survey: AttributeSurvey) -> dict[str, Any]:
    """Return, by path, the containers of which only a sample is fingerprinted."""
    values = survey.cut | {path: entry.value for path, entry in survey.attributes.items()}
    return {
        path: value
        for path, value in values.items()
        if isinstance(value, CONTAINERS) and _is_sampled(survey, path, value)
    }


def _is_sampled(survey: AttributeSurvey, path: str, container: Any) -> bool:
    if path in survey.cut or len(container) > MAX_VALUES:
        return True
    has_structure = any(isinstance(element, (torch.Tensor, *CONTAINERS)) for _, element in survey.sample(container, 1))
    return has_structure and len(survey.sample(container, MAX_VALUES)) < len(container)


def _is_small(tensors: list[torch.Tensor]) -> bool:
    """Shards count as small, because a checkpoint needs those of all ranks or of none."""
    return (
        any(map(is_sharded, tensors))
        or 0 < sum(tensor.nbytes for tensor in tensors if is_dense(tensor)) <= _SMALL_BYTES
    )


def _leaves(value: Any) -> list[Any]:
    """The value and everything inside it, or nothing if that is too much."""
    values = [value]
    for current in values:  # grows during the iteration
        if isinstance(current, CONTAINERS):
            if len(values) + len(current) > MAX_VALUES:
                return []
            values += current.values() if isinstance(current, dict) else current
    return values
