"""Ends a restart under Trainer or Lightning that lacks a changing module or average in one of the script's variables.

zrun saves the attributes of the trainer and its callbacks, but no variable. The script has not asked for an audit, and
may hold an inference engine, whose tensors kill the rank if they are read while it sleeps. So hardly any is read here:

- A module has changed if its *version* has: the sum of its tensors' counts of writes in place. These miss an update
  through `.data`, and one that makes new tensors. Only if the source shows such an update, a checksum is added.
  Tensors in a list or a dict may be an engine's, so they get one only if the script recomputes them.
- It is a plain copy, as for an evaluation, if the source only overwrites it.
- The script has restored it by itself if a resume begins with another version than the training did.

Rank 0 keeps its findings in the ledger, because a resume may be from zrun's state or from the framework's checkpoint.
"""

import math
import weakref
from collections.abc import Callable, Mapping
from typing import Any, Final

from torch import Tensor, nn

from zrun.core.diagnosis.risks import MODULE_LOST
from zrun.core.strings.formatting import format_list
from zrun.restart.script_saves.tracker import Tracker
from zrun.restart.verify.results import FoundRisk, Risk, describe_resume_command, end_job
from zrun.state.audit.exemptions import Exemptions
from zrun.state.audit.variables.assignments import FROM_OLD_VALUE, Assignment, source_of
from zrun.state.audit.variables.carried import Uses
from zrun.state.audit.variables.copies import steps_until_scan
from zrun.state.audit.variables.scopes import Scopes
from zrun.state.audit.variables.tensors import find_unsaved_models
from zrun.state.audit.variables.walk import VariableWalk, key_of
from zrun.state.components.train_state import TrainState
from zrun.state.data.walker import Found
from zrun.watch.objects.digests import version_of
from zrun.watch.steps.training import training_of

_EVENT: Final = "unsaved-modules"
"""Has the `training`, each module's `initial` version, and the step by which each has `changed`, all by key."""
_MAX_NAMED: Final = 4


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
        self._latest: dict[str, tuple[weakref.ref[Tensor], int]] = {}
        """By key, the first tensor and the version in the latest scan."""
        self._restored: set[str] = set()
        self._has_loader: set[str] = set()
        """What a `load_state_dict` method writes, such as a callback's, which a resume calls. It gets no forecast."""

    def begin(self) -> None:
        """Call after the script's hooks for the start of training. Only the first call counts."""
        if self._has_begun or (self._first_step and not self._has_earlier_record):  # its initial versions are unknown
            return
        self._has_begun = True
        self._scan(self._first_step)
        versions = {key: version for key, (_, version) in self._latest.items()}
        if not self._first_step:
            self._initial = versions
            if versions or self._has_earlier_record:
                self._record()
            return

        self._restored = {key for key, version in versions.items() if version != self._initial.get(key)}
        names = self._name_lost(self._first_step, self._restored)
        if names:
            self._report_loss(names)
        self._announce()

    def step_done(self, step: int, *, is_saved: bool) -> None:
        """`is_saved` says that the framework has written a checkpoint of this step."""
        if self._has_begun and (is_saved or step >= self._next_scan):
            self._next_scan = step + steps_until_scan(step - self._first_step)
            self._scan(step)

    def _scan(self, step: int) -> None:
        owners = {name: owner for name, owner in self._find_owners().items() if not isinstance(owner, nn.Module)}
        walk = VariableWalk(self._scopes.read(), self._scopes.is_own, self._state, owners)
        changed = dict(self._changed)
        previous = self._latest
        self._latest = {}
        for entry, tensors, read_checksum in find_unsaved_models(walk):
            key = key_of(entry)
            version = sum(map(version_of, tensors))
            is_recomputed = _is_recomputed(walk, entry)
            if isinstance(entry.value, nn.Module):
                needs_checksum = _is_updated_through_data(walk, entry)
            else:
                needs_checksum = is_recomputed and not isinstance(tensors[0], nn.Parameter)
            if needs_checksum:
                version += read_checksum()
            self._latest[key] = (weakref.ref(tensors[0]), version)
            if key in previous and (is_recomputed or previous[key][0]() is tensors[0]):
                _, previous_version = previous.pop(key)
                if version != previous_version and key not in changed and not _is_overwritten(walk, entry):
                    changed[key] = step
                    if any(write.function == "load_state_dict" for write in walk.writes_in_training(entry)):
                        self._has_loader.add(key)

        # The script has dropped the others, or has made them anew.
        changed = {key: changed_by for key, changed_by in changed.items() if key not in previous}
        if changed != self._changed:
            self._changed = changed
            self._record()
            self._announce()

    def _name_lost(self, step: float, restored: set[str]) -> list[str]:
        """Return the paths of what a resume from `step` lacks."""
        keys = [key for key, changed_by in self._changed.items() if changed_by <= step and key not in restored]
        paths = dict.fromkeys(key.partition(":")[2] for key in keys)
        return [path for path in paths if not Exemptions().covers(path)]

    def _record(self) -> None:
        with self._tracker.paused():
            self._tracker.ledger.append(_EVENT, training=self._training, initial=self._initial, changed=self._changed)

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


def _is_updated_through_data(walk: VariableWalk, entry: Found) -> bool:
    return any(write.is_through_data and write.form in FROM_OLD_VALUE for write in _list_writes(walk, entry))


def _is_recomputed(walk: VariableWalk, entry: Found) -> bool:
    """Whether the training computes new tensors for it from the old ones, and never has it begin again."""
    assignments = [write for write in walk.assignments_in_training(entry) if write.function != "load_state_dict"]
    updates = [write for write in assignments if write.form in FROM_OLD_VALUE]
    if isinstance(entry.value, nn.Module) or any(not write.tests_old_value for write in {*assignments} - {*updates}):
        return False
    return bool(updates) or Uses(walk, entry).is_computed_from_itself()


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
