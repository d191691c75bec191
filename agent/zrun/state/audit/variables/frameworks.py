"""Ends a restart under Trainer or Lightning that lacks a changing module or average in one of the script's variables.

zrun saves the attributes of the trainer and its callbacks, but no variable. The script may hold an inference engine,
whose tensors kill the rank if they are read while it sleeps. So a tensor is read only if mapped_memory.py allows it.

- A module has changed if its *version* has: the sum of its tensors' counts of writes in place.
- Those miss an update through `.data`, and one that makes new tensors. So it has also changed if the checksum of some
  values has, unless these are now a copy of the recent weights.
- A cast there and back changes the values too, but only once. So the source must show an update, or it must recur.
- It is a plain copy too, as for an evaluation, if the source only overwrites it.
- The script has restored it by itself if a resume begins with another version than the training did. Where no version
  has shown the change, another checksum counts too, unless the values are a copy of the restored weights.

Rank 0 keeps its findings in the ledger, because a resume may be from zrun's state or from the framework's checkpoint.
"""

import math
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from torch import Tensor, nn

from zrun.core.diagnosis.risks import MODULE_LOST
from zrun.core.strings.formatting import format_list
from zrun.restart.script_saves.tracker import Tracker
from zrun.restart.verify.results import FoundRisk, Risk, describe_resume_command, end_job
from zrun.state.audit.exemptions import Exemptions
from zrun.state.audit.variables.assignments import FROM_OLD_VALUE, Assignment, source_of
from zrun.state.audit.variables.carried import Uses
from zrun.state.audit.variables.copies import RecentWeights, steps_until_scan
from zrun.state.audit.variables.mapped_memory import MappedMemory
from zrun.state.audit.variables.scopes import Scopes
from zrun.state.audit.variables.tensors import UnsavedModel, find_unsaved_models
from zrun.state.audit.variables.walk import VariableWalk, key_of
from zrun.state.components.train_state import TrainState
from zrun.state.data.walker import Found
from zrun.watch.objects.digests import version_of
from zrun.watch.steps.training import training_of

_EVENT: Final = "unsaved-modules"
"""Has the `training`, and by key the `initial` versions, the `checksums`, and the step by which each has `changed`."""
_MAX_NAMED: Final = 4


class _Scanned(NamedTuple):
    """What a scan keeps of a model, without keeping it alive."""

    first_tensor: weakref.ref[Tensor]
    version: int
    layout: list[object]
    checksum: int

    @classmethod
    def of(cls, model: UnsavedModel) -> "_Scanned":
        return cls(weakref.ref(model.tensors[0]), sum(map(version_of, model.tensors)), model.layout, model.checksum)


class FrameworkVariables:
    """Follows one training that has `done` steps. `find_owners` returns the objects whose attributes zrun saves."""

    def __init__(
        self,
        tracker: Tracker,
        training: str,
        state: TrainState,
        find_owners: Callable[[], Mapping[str, Any]],
        done: int,
    ) -> None:
        self._tracker = tracker
        self._rank = tracker.rank
        self._training = training
        self._state = state
        self._find_owners = find_owners
        self._first_step = done
        self._scopes = Scopes("__main__", lambda _: None)
        self._has_begun = False
        self._next_scan = done + 1

        earlier = [entry for entry in tracker.entries if entry["event"] == _EVENT and entry["training"] == training]
        self._has_earlier_record = bool(earlier)
        self._initial: dict[str, int] = dict(earlier[-1]["initial"]) if earlier and done else {}
        self._changed: dict[str, int] = dict(earlier[-1]["changed"]) if earlier and done else {}
        self._checksums: dict[str, int] = dict(earlier[-1].get("checksums", {})) if earlier and done else {}
        """The initial checksums, except of what has changed its version."""
        self._latest: dict[str, _Scanned] = {}
        self._first_changes: dict[str, int] = {}
        """The step by which each has first had other values. It may not count as changed yet."""
        self._memory = MappedMemory()
        self._recent_weights = RecentWeights(self._memory.can_read)
        self._restored: set[str] = set()
        self._has_loader: set[str] = set()
        """What a `load_state_dict` method writes, such as a callback's, which a resume calls. It gets no forecast."""

    def begin(self) -> None:
        """Call after the script's hooks for the start of training. Only the first call counts."""
        if self._has_begun or (self._first_step and not self._has_earlier_record):  # its initial versions are unknown
            return
        self._has_begun = True
        models = self._scan(self._first_step)
        if not self._first_step:
            self._initial = {key: scanned.version for key, scanned in self._latest.items()}
            self._checksums = {key: model.checksum for key, model in models.items() if model.layout}
            if models or self._has_earlier_record:
                self._record()
            return

        self._restored = {key for key, model in models.items() if self._is_restored(key, model)}
        names = self._name_lost(self._first_step, self._restored)
        if names:
            self._report_loss(names)
        self._announce()

    def _is_restored(self, key: str, model: UnsavedModel) -> bool:
        if self._latest[key].version != self._initial.get(key):
            return True
        has_other_values = bool(model.layout) and model.checksum != self._checksums.get(key, model.checksum)
        return has_other_values and not self._is_copy(model)

    def step_done(self, step: int, *, is_saved: bool) -> None:
        """`is_saved` says that the framework has written a checkpoint of this step."""
        if self._has_begun and (is_saved or step >= self._next_scan):
            self._next_scan = step + steps_until_scan(step - self._first_step)
            self._scan(step)
        else:
            with suppress(RuntimeError):  # a sticky device error
                self._recent_weights.sample()

    def _scan(self, step: int) -> dict[str, UnsavedModel]:
        """Note what has changed since the previous scan, and return by key all that this one has found."""
        owners = {name: owner for name, owner in self._find_owners().items() if not isinstance(owner, nn.Module)}
        walk = VariableWalk(self._scopes.read(), self._scopes.is_own, self._state, owners)
        models = {key_of(model.entry): model for model in find_unsaved_models(walk, self._memory, self._recent_weights)}
        changed_before = dict(self._changed)
        previous = self._latest
        self._latest = {key: _Scanned.of(model) for key, model in models.items()}
        for key, before in previous.items():
            if key in models and _continues(walk, models[key], before):
                self._compare(walk, models[key], before, step)
            else:  # the script has dropped or recreated it
                self._forget(key)

        if self._changed != changed_before:
            self._record()
            self._announce()
        return models

    def _compare(self, walk: VariableWalk, model: UnsavedModel, before: _Scanned, step: int) -> None:
        entry = model.entry
        key = key_of(entry)
        is_counted = before.first_tensor() is model.tensors[0] and self._latest[key].version != before.version
        has_other_values = model.layout == before.layout and model.checksum != before.checksum
        if not (is_counted or has_other_values):
            return
        if not (is_counted or _is_recomputed(walk, entry)) and self._is_spare(model):
            self._forget(key)
        elif key not in self._changed and not _is_overwritten(walk, entry):
            first_change = self._first_changes.setdefault(key, step)
            if not (is_counted or first_change < step or _is_updated_in_source(walk, entry)):
                return
            self._changed[key] = step if is_counted else first_change
            if is_counted:
                self._checksums.pop(key, None)
            if any(write.function == "load_state_dict" for write in walk.writes_in_training(entry)):
                self._has_loader.add(key)

    def _forget(self, key: str) -> None:
        self._changed.pop(key, None)
        self._first_changes.pop(key, None)

    def _is_copy(self, model: UnsavedModel) -> bool:
        return bool(model.counterparts and self._recent_weights.is_spare(model.counterparts, is_module=True))

    def _is_spare(self, model: UnsavedModel) -> bool:
        """Whether it is a copy, or tensors outside a module that are unlike the weights, such as gradients."""
        if isinstance(model.entry.value, nn.Module):
            return self._is_copy(model)
        return bool(self._recent_weights.is_spare(model.counterparts, is_module=False))

    def _name_lost(self, step: float, restored: set[str]) -> list[str]:
        """Return the paths of what a resume from `step` lacks."""
        keys = [key for key, changed_by in self._changed.items() if changed_by <= step and key not in restored]
        paths = dict.fromkeys(key.partition(":")[2] for key in keys)
        return [path for path in paths if not Exemptions().covers(path)]

    def _record(self) -> None:
        with self._tracker.paused():
            self._tracker.ledger.append(
                _EVENT, training=self._training, initial=self._initial, checksums=self._checksums, changed=self._changed
            )

    def _announce(self) -> None:
        reason = ""
        if names := self._name_lost(math.inf, self._restored | self._has_loader):
            reason = (
                f"a restart would lose {format_list(names, _MAX_NAMED)}, unless the script restores that "
                f"(--set checkpoint.transient={','.join(names)} accepts the loss)"
            )
        training_of(self._rank).protection_reporter.note_stop(MODULE_LOST, reason)

    def _report_loss(self, names: list[str]) -> None:
        listed = format_list(names, _MAX_NAMED)
        remedy = (
            f"keep {listed} in an attribute of a callback, which zrun saves, or exempt what a resume does not need "
            f"with --set checkpoint.transient={','.join(names)}"
        )
        if self._rank.is_fatal(MODULE_LOST):
            what = f"a resume from step {self._first_step} would lose {listed}, which zrun does not save"
            hint = f"to go on without that state, run {describe_resume_command()}. For later faults, {remedy}"
            end_job(self._rank, MODULE_LOST, what, hint)
        what = f"{listed} changes during training but is not saved, so the resume has reset it"
        FoundRisk(Risk.VARIABLE_NOT_SAVED, what, remedy).report(self._rank)


def _list_writes(walk: VariableWalk, entry: Found) -> list[Assignment]:
    """Return the training's writes to it, also under another name."""
    writes = walk.writes_in_training(entry)
    sources = [source_of(file) for file in walk.files_of(entry.holder.value if entry.holder else None)]
    for symbol in Uses(walk, entry).follow():
        named = [write for source in sources for write in source.variables.get(symbol.path, ())]
        writes += [write for write in named if symbol.scope in {"", write.function} and walk.may_repeat(write)]
    return list(dict.fromkeys(writes))


def _is_updated_in_source(walk: VariableWalk, entry: Found) -> bool:
    has_update = any(write.is_in_place and write.form in FROM_OLD_VALUE for write in _list_writes(walk, entry))
    return has_update or _is_recomputed(walk, entry)


def _continues(walk: VariableWalk, model: UnsavedModel, before: _Scanned) -> bool:
    """Whether it has the tensors of the previous scan, or may have computed its new ones from those."""
    return before.first_tensor() is model.tensors[0] or not _is_made_anew(walk, model.entry)


def _list_assignments(walk: VariableWalk, entry: Found) -> list[Assignment]:
    return [write for write in walk.assignments_in_training(entry) if write.function != "load_state_dict"]


def _is_made_anew(walk: VariableWalk, entry: Found) -> bool:
    """Whether new tensors mean that it has begun again, as they always do in a module."""
    fresh = [write for write in _list_assignments(walk, entry) if write.form not in FROM_OLD_VALUE]
    return isinstance(entry.value, nn.Module) or any(not write.tests_old_value for write in fresh)


def _is_recomputed(walk: VariableWalk, entry: Found) -> bool:
    """Whether the source computes new tensors for it from the old ones, and never has it begin again."""
    if _is_made_anew(walk, entry):
        return False
    has_update = any(write.form in FROM_OLD_VALUE for write in _list_assignments(walk, entry))
    return has_update or Uses(walk, entry).is_computed_from_itself()


def _is_overwritten(walk: VariableWalk, entry: Found) -> bool:
    """Whether the source makes a plain copy of it, as with `load_state_dict` or `copy_`."""
    writes = [write for write in _list_writes(walk, entry) if write.is_in_place]
    overwrites = [write for write in writes if write.form not in FROM_OLD_VALUE]
    if isinstance(entry.value, nn.Module):
        # With both, it is an average with a warm-up, unless the whole module is reloaded before each update.
        loads = set(overwrites).intersection(walk.writes_in_training(entry))
        updates = set(writes).difference(overwrites)
        return bool(overwrites) and all(any(load.always_precedes(update) for load in loads) for update in updates)

    # Other tensors with both are a sum that begins again. One write may only store what was computed from them.
    is_updated = len(overwrites) < len(writes)
    stores_result = not is_updated and _is_recomputed(walk, entry)
    if is_updated or stores_result:
        overwrites = [write for write in overwrites if not _is_only_set_up(walk, write)]
    return len(overwrites) > stores_result


def _is_only_set_up(walk: VariableWalk, write: Assignment) -> bool:
    """Whether the script calls the write's function, but only before the training."""
    files = {write.file, *walk.files_of(None)}
    calls = [call for file in files for call in source_of(file).calls.get(write.function, ())]
    return bool(calls) and not any(map(walk.may_repeat, calls))
