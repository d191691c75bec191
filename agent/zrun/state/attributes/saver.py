"""Chooses which attributes of the script's objects, such as a callback's counter, go into zrun's state.

An attribute is saved from its first change on. One that stays unchanged, such as a vocabulary, is not saved, because
the restarted script creates it again. Take a callback that sets `self.count = 0`, and adds 1 in each step:

1. The script's set-up creates the callback. Then the *start hooks* run, which are the callbacks for the start of the
   training and of an epoch. A restart repeats both.
2. After each of these, `take_baseline` notes a fingerprint of the 0 under the attribute's path, `callback.count`.
3. At the next save, `make_records` finds another fingerprint. That save and all later ones include the attribute.

Both methods begin with a *survey*, in which the `finder` lists all attributes and the objects that own them.

An object is *late* if it was created after the set-up and the start hooks, like an EMA that begins at step 100.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Any, Final

import torch
from torch import nn

from zrun.core.errors import CheckpointError
from zrun.state.attributes.attributes import Attributes, owner_of
from zrun.state.attributes.loaded_attributes import LoadedAttributes
from zrun.state.attributes.records import Serializer, saves_state_dict, values_in
from zrun.state.attributes.survey import AttributeSurvey
from zrun.state.attributes.unsavable import Unsavable
from zrun.state.data.walker import CONTAINERS, Found, is_random_generator
from zrun.watch.objects.shards import address

SaveRule = Callable[[str, list[torch.Tensor]], bool]
"""Given the path and the tensors of a new value, says whether to save it even if it never changes."""
_LEFT_TO_HOOK: Final = ""
"""Stands in a record for the reason of an omission, if the value is unchanged and a start hook creates it."""


class AttributeSaver:
    """Call `take_baseline` after the set-up and after start hooks, and `make_records` for each save."""

    def __init__(
        self, finder: Attributes, serializer: Serializer, loaded: LoadedAttributes, unsavable: Unsavable
    ) -> None:
        self._finder = finder
        self._serializer = serializer
        self._framework_load = loaded
        """The attributes that were set when this process loaded Trainer's or Lightning's own checkpoint."""
        self._unsavable = unsavable

        self._baseline: dict[str, tuple[type, type, Any]] = {}
        """By path: the owner's class, the value's class and the fingerprint, as last taken before the first step."""
        self._set_up_objects: dict[str, type] = {}
        """The objects that the set-up and the start hooks create, by path. A restart has them too."""
        self.paths_to_save: set[str] = set()
        """The paths that every state saves from now on."""
        self.left_to_hooks: set[str] = set()
        """The paths of values that a start hook has created, and that cannot be saved. The hook must recreate them."""

    def is_late_object(self, path: str, value: Any) -> bool:
        """Whether the object is late, so that a restart would lack it."""
        return self._set_up_objects.get(path) is not type(value)

    def take_baseline(
        self, save_rule: SaveRule, *, by_hook: bool, built_by_restore: Collection[str] = ()
    ) -> AttributeSurvey:
        """Fingerprint the values that are new since the last call. Choose those to save even without a change.

        `by_hook` says that start hooks have set them. `built_by_restore` has the paths of the late objects that a
        resume has rebuilt. They exist already, but remain late: the next restart will lack them again.
        """
        survey = AttributeSurvey(self._finder, is_late=lambda path, _: path in built_by_restore)
        for path, entry in (*survey.owners.items(), *survey.attributes.items()):
            if path not in built_by_restore:
                self._set_up_objects[path] = type(entry.value)

        for path, entry in survey.attributes.items():
            fingerprint = survey.state_of(entry)
            if self._baseline.get(path) == fingerprint:
                continue
            self._baseline[path] = fingerprint
            self._choose_for_saving(survey, path, entry, fingerprint, save_rule, by_hook=by_hook)
        return survey

    def _choose_for_saving(
        self, survey: AttributeSurvey, path: str, entry: Found, fingerprint: Any, save_rule: SaveRule, *, by_hook: bool
    ) -> None:
        """Add an attribute to `paths_to_save` if a restart might give it another value, or report it as unsavable."""
        is_selected = save_rule(entry.path, self._own_tensors(entry.value))
        is_wanted = is_selected or self._comes_from_framework_load(entry, fingerprint)
        if saves_state_dict(survey, entry) or is_random_generator(entry.value):
            self.paths_to_save.add(path)
            return

        # A value that is not wanted is saved only once it changes. But if a start hook has made it, or a *load hook*
        # such as on_load_checkpoint mentions it, a resume may miss it. So find out now if that one can be saved, too.
        if is_wanted or by_hook or entry.key in self._finder.load_hook_names:
            try:
                self._serializer.serialize(survey, entry, is_late=self.is_late_object(entry.path, entry.value))
            except CheckpointError as error:
                self._report_unsavable(entry, str(error), by_hook=by_hook)
                return
        if is_wanted:
            self.paths_to_save.add(path)

    def _own_tensors(self, value: Any) -> list[torch.Tensor]:
        """Return the tensors in a value, without those that another part of zrun saves, such as the weights."""
        leaves = values_in(self._finder.tensors_of(value) if isinstance(value, nn.Module) else value)
        return [leaf for leaf in leaves if isinstance(leaf, torch.Tensor) and not self._finder.is_saved_elsewhere(leaf)]

    def _comes_from_framework_load(self, entry: Found, fingerprint: Any) -> bool:
        """Whether this process has read the value from the framework's checkpoint, or may have computed it from it.

        A later resume from zrun's state does not load that checkpoint again, so zrun's state must have the value.
        """
        return entry.path in self._framework_load.paths or self._framework_load.is_derived(entry, fingerprint)

    def _report_unsavable(self, entry: Found, reason: str, *, by_hook: bool) -> None:
        """Note what a resume would miss because a value, such as an open file, cannot be serialized."""
        if by_hook:
            self.left_to_hooks.add(entry.path)
        if self._framework_would_restore(entry):
            # This makes zrun give up saving, because its resume would be worse than the framework's.
            self._unsavable.report(entry, reason, framework_restores=True)

    def _framework_would_restore(self, entry: Found) -> bool:
        """Whether a resume from the framework's own checkpoint would bring back this attribute of the script."""
        # One sign is that such a load has set it. That does not count for a name that a framework's base class uses.
        belongs_to_framework = entry.key in self._finder.names(owner_of(entry)).all_framework_names
        if entry.path in self._framework_load.paths and not belongs_to_framework:
            return True

        # The other sign is that a load hook mentions its name. But a hook also mentions the methods that it calls, and
        # objects whose own attributes are judged one by one.
        is_mentioned = entry.key in self._finder.load_hook_names
        return is_mentioned and not callable(entry.value) and not self._finder.is_owner(entry.value)

    def make_records(self, outlines: dict[str, Any]) -> dict[str, Any]:
        """Return a record of each attribute to save, by path. records.py lists the forms of a record.

        `outlines` describes the values that the set-up has made. A resume compares them to notice an edited script.
        Unlike a fingerprint, which is valid only in this process, an outline is stored, and is coarse: that of the list
        [5, 7] is {"kind": "sequence", "shape": [2]}.
        """
        records: dict[str, Any] = {}
        duplicates = _DuplicateFilter()
        survey = AttributeSurvey(self._finder, self.is_late_object)

        for path, entry in survey.attributes.items():
            is_unchanged = path not in self.paths_to_save and self._baseline.get(path) == survey.state_of(entry)
            if is_unchanged:
                if path in self.left_to_hooks:
                    records[path] = {"omitted": _LEFT_TO_HOOK}  # a resume checks that the hook creates it again
                continue

            self.paths_to_save.add(path)  # even if it returns to its first value
            is_late = self.is_late_object(path, entry.value)
            try:
                record, tensors = self._serializer.serialize(survey, entry, is_late=is_late)
            except CheckpointError as error:
                records[path] = _omitted_record(entry.value, str(error), is_late=is_late)
                self._unsavable.report(entry, str(error))
                continue

            if duplicates.admit(record, tensors):
                records[path] = record
                if path in outlines:
                    record["outline"] = outlines[path]

        self._unsavable.report_unreachable(survey, records, self.is_late_object)
        return records


class _DuplicateFilter:
    """Keeps a tensor from being saved twice, as when `ema.state_dict()` returns it and `ema.shadow` holds it too."""

    def __init__(self) -> None:
        self._addresses_in_state_dicts: set[int] = set()

    def admit(self, record: dict[str, Any], tensors: Iterable[torch.Tensor]) -> bool:
        """Return whether the record, which holds `tensors`, adds anything to the state_dicts admitted before it."""
        addresses = set(map(address, tensors))
        if "state" in record:  # the result of the object's state_dict(), which may be empty
            self._addresses_in_state_dicts |= addresses - {0}  # 0 is that of any tensor without memory
            return bool(record["state"])
        is_duplicate = bool(addresses) and addresses <= self._addresses_in_state_dicts
        return not is_duplicate


def _omitted_record(value: Any, reason: str, *, is_late: bool) -> dict[str, Any]:
    """Return the record of a value that should be saved, but cannot be serialized."""
    # "set_up" tells the restore that a restarted script has this object too, though without its changes.
    # A string or a container is nothing but its contents, so the one that the set-up makes is no substitute.
    is_set_up = not is_late and not isinstance(value, (str, *CONTAINERS))
    return {"omitted": reason, "set_up": is_set_up}
