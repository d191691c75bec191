"""Puts the attributes that AttributeState has saved back into a restarted script, which may have been edited.

An *owner* is an object whose attributes are saved, such as a callback. Each attribute has a *path* and a *record*:

    "callback.count"     {"tensors": 70}            any ordinary value, with or without tensors
    "callback.ema"       {"state": {...}}           a state_dict(); likewise "module" and "generator"
    "callback.writer"    {"omitted": "the reason"}  a value that could not be saved
    "callback.handle"    {"omitted": ""}            likewise, but the script's own hooks create it again

The attribute name SELF stands for the owner's own state_dict().
"""

import re
from collections.abc import Collection, Mapping
from copy import deepcopy
from typing import Any, Final

import torch

from zrun.core.errors import CheckpointError, message_of
from zrun.restart.inputs.edits import was_edited
from zrun.restart.resume.model_changes import NOT_RESTORED
from zrun.state.attributes.attribute_values import is_clock
from zrun.state.attributes.attributes import SELF, Attributes
from zrun.state.attributes.clocks import Clocks
from zrun.state.attributes.edited_script import EditedScript
from zrun.state.attributes.fingerprints import is_stateful
from zrun.state.attributes.marker_verdicts import MarkerVerdicts
from zrun.state.attributes.markers import Verdict
from zrun.state.attributes.method_source import MethodSource
from zrun.state.attributes.records import TOO_LONG, has_objects, is_plain, split_path
from zrun.state.attributes.survey import AttributeSurvey
from zrun.state.attributes.unpacking import Unpacker
from zrun.state.attributes.unsavable import HINT
from zrun.state.data import generators
from zrun.state.data.object_access import attributes_of, set_attribute
from zrun.state.upgrade import read_old_devices
from zrun.watch.rank.context import current_rank

_ABSENT: Final = "it does not exist when training begins"
_REMOVED: Final = "the script no longer has it"
_REMOVED_HINT: Final = "If you have removed or renamed it, its state starts over, and nothing else is affected."


class Restoration:
    """Restores the saved `records` of one resume, which are keyed by `owner.attribute`.

    The framework's callbacks for the start of training and of an epoch, the *start hooks*, may create or reset
    attributes. So `apply` runs after each of them, and `report` after the last. Each path ends up in `restored`, in
    `left_to_script`, or in `problems`. The last two give the reason, and only problems are reported as risks.

    Args:
        finder: Lists the live owners, and the attribute names that their methods mention.
        records: What was saved.
        outlines: Summaries of the values that this process's set-up has made. A record's "outline" is that from the
            earlier set-up, so a difference shows an edit.
        source: Reads the source of the owners' methods.
        clocks: Recognizes values such as `time.time()`.

    """

    def __init__(
        self,
        finder: Attributes,
        records: dict[str, Any],
        outlines: Mapping[str, Any],
        source: MethodSource,
        clocks: Clocks,
    ) -> None:
        self.restored: set[str] = set()
        self.left_to_script: dict[str, str] = {}
        self.problems: dict[str, str] = {}
        self.built_paths: set[str] = set()
        """The paths of the objects that the restore has built, because the restarted script lacked them."""
        self.is_over = False

        self._finder = finder
        self._records = records
        self._edits = EditedScript(outlines)
        self._clocks = clocks
        self._source = source

        self._markers = MarkerVerdicts(finder, source)
        self._owners: dict[str, Any] = {}
        self._unpacker = Unpacker(finder, {}, lambda *_: None)
        """Turns saved values into live ones. This one is a placeholder, which each `apply` replaces."""

    def apply(self, recreated: Collection[str], *, final: bool) -> set[str]:
        """Restore what can be, and return those paths. `final` marks the last call.

        `recreated` has the paths that the restarted script has set by itself, such as a writer that a start hook opens.
        """
        # The objects that this restore has built are listed attribute by attribute, as they were saved.
        survey = AttributeSurvey(self._finder, lambda path, _: path in self.built_paths)
        self._owners = {path: owner.value for path, owner in survey.owners.items()}
        self._unpacker = Unpacker(self._finder, self._owners, self._fill_built_object)
        self.restored = set()
        self.problems = {}
        self._follow_aliases(survey.aliases)
        self._restore_all(recreated, final=final)
        for path in self.restored:
            self.left_to_script.pop(path, None)

        if final:  # free the saved values, and let go of the script's objects
            self.is_over = True
            self._records = {}
            self._owners.clear()
            self._unpacker = Unpacker(self._finder, {}, lambda *_: None)
        return self.restored

    def report(self, *, quiet: bool) -> None:
        """Say which edits the restore has overridden and, unless `quiet`, what may make the training differ."""
        rank = current_rank()
        if rank.rank == 0:
            removed = [path for path, reason in self.left_to_script.items() if reason == _REMOVED]
            self._edits.warn(self.restored, removed)
        if quiet:
            return

        for path, problem in self.problems.items():
            # If "callback.ema" is reported, "callback.ema.decay" need not be.
            is_inside_another = any(outer in self.problems for outer in _outer_paths(path))
            if not is_inside_another:
                hint = _REMOVED_HINT if problem == _ABSENT and was_edited() else HINT
                rank.report_risk(NOT_RESTORED, f"{path} was not restored: {problem}", hint)
        for path in sorted(self.restored):
            # It may be a flag like `self.hooks_registered`, which is no longer true of the new process.
            if self._markers.is_unsure(path):
                message = f"{path} was restored, so the script skips work that may have been lost with its process"
                hint = f"If that work has to be done again after a restart, add --set checkpoint.transient={path}."
                rank.report_risk(NOT_RESTORED, message, hint)

    # Which records to restore, and in what order

    def _restore_all(self, recreated: Collection[str], *, final: bool) -> None:
        """Restore each record, or note in `left_to_script` or `problems` why not.

        One missing object affects its whole owner. Say that `self.writer` could not be saved, and the restart lacks it.
        Restoring `self.has_writer = True` would keep the script from creating it. So the plain values of such an owner,
        like its flags and counters, start over too.
        """
        missing_by_owner = self._find_missing_objects(recreated)
        causes_of_start_over: set[str] = set()
        for path in sorted(self._records, key=self._restore_order):
            owner_path = split_path(path)[0]
            record = self._records[path]
            if path in self.restored:
                continue  # along with the object that holds it
            if reason := self._reason_to_leave(path):
                self.left_to_script[path] = reason
                continue
            if self._is_covered_by_state_dict(path):
                continue

            if owner_path in missing_by_owner and is_plain(record):
                causes_of_start_over.add(missing_by_owner[owner_path])
                self.left_to_script[path] = f"it starts over, because {missing_by_owner[owner_path]} does"
                continue

            try:
                self._restore(path, final=final)
            except Exception as error:  # also from a load_state_dict() of the script
                self.problems[path] = message_of(error) or type(error).__name__
                if has_objects(record):  # now these objects are missing too
                    missing_by_owner.setdefault(owner_path, path)

        for path in causes_of_start_over:
            reason = self.problems.get(path, "it cannot be saved")
            self.problems[path] = f"{reason}, so the plain values of its owner start over too"

    def _find_missing_objects(self, recreated: Collection[str]) -> dict[str, str]:
        """Return an object that each owner will lack after the restore, as in {"callback": "callback.writer"}."""
        missing_by_owner: dict[str, str] = {}
        for path in [path for path in self._records if self._is_missing(path, recreated)]:
            if reason := self._reason_to_leave(path):
                self.left_to_script[path] = reason
            elif not self._is_covered_by_state_dict(path):
                missing_by_owner[split_path(path)[0]] = path
        return missing_by_owner

    def _follow_aliases(self, aliases: Mapping[str, str]) -> None:
        """Rename the records of an owner that is now listed under another path, after an edit or an upgrade of zrun.

        With the alias {"model.ema": "callback.ema"}, the record "model.ema.decay" becomes "callback.ema.decay".
        """
        ownerless_paths = [path for path in self._records if split_path(path)[0] not in self._owners]
        if not ownerless_paths or any(has_objects(record) for record in self._records.values()):
            return  # records that refer to objects say themselves which object belongs at which path
        for path in ownerless_paths:
            alias = next((outer for outer in _outer_paths(path) if outer in aliases), None)
            if alias is not None:
                live_path = aliases[alias] + path.removeprefix(alias)
                record = self._records.pop(path)
                self._records.setdefault(live_path, record)

    def _restore_order(self, path: str) -> int:
        """Return a record's place in the order of restoring.

        Objects come before the flags that say that they exist. A state_dict() comes last, and overrides attributes.
        """
        if split_path(path)[1] == SELF:
            return 2
        return 0 if has_objects(self._records[path]) else 1

    def _is_missing(self, path: str, recreated: Collection[str]) -> bool:
        """Whether the value was not saved, and this process has not made it again."""
        record = self._records[path]
        if "omitted" not in record or path in recreated:
            return False
        if record.get("set_up"):
            return False  # the script's set-up creates this object, so every restart has it
        # A history that was too long to save, such as a list of losses, merely begins again.
        return not record["omitted"].endswith(TOO_LONG)

    def _reason_to_leave(self, path: str) -> str | None:
        """Return why the attribute keeps the value that the script gives it, if it does."""
        owner_path, _ = split_path(path)
        owner = self._owners.get(owner_path)
        if self._finder.is_exempt(path, owner):  # as by `checkpoint.transient`
            return "it is exempt"
        if owner is None or owner_path in self.built_paths or "omitted" in self._records[path]:
            return None  # the reasons below need a saved value, and an owner that the script has made
        if self._was_removed(path, owner):
            return _REMOVED
        # A flag such as `self.hooks_registered` must start over, because the new process does not have the hooks.
        if self._markers.judge(path, owner, self._records[path], self._is_saved) is Verdict.PROCESS:
            return "it describes work that was lost with the process"
        return None

    def _is_covered_by_state_dict(self, path: str) -> bool:
        """Whether an omitted value is no loss, because one of the framework's own callbacks has it in its state_dict().

        An example is the scheduler of Lightning's StochasticWeightAveraging.
        """
        owner_path, key = split_path(path)
        owner = self._owners.get(owner_path)
        if owner is None or owner_path in self.built_paths or "omitted" not in self._records[path]:
            return False
        return key in self._finder.names(owner).framework_only_names and is_stateful(owner)

    def _was_removed(self, path: str, owner: Any) -> bool:
        """Whether the earlier set-up created this attribute, and the edited script neither has nor mentions it."""
        key = split_path(path)[1]
        # Only the values that the set-up has made are saved with an outline.
        was_set_up = "outline" in self._records[path] and key != SELF
        is_mentioned = (
            key in self._finder.names(owner).script_names or key in self._finder.names(owner).all_framework_names
        )
        return was_set_up and not is_mentioned and key not in attributes_of(owner) and not hasattr(type(owner), key)

    def _is_saved(self, owner: Any, key: str) -> bool:
        """Whether this attribute has a saved value, other than the reading of a clock."""
        name = next((name for name, candidate in self._owners.items() if candidate is owner), None)
        record = self._records.get(f"{name}.{key}")
        return record is not None and "omitted" not in record and not is_clock(record.get("tensors"))

    # Restoring one record

    def _restore(self, path: str, *, final: bool) -> None:
        owner_path, key = split_path(path)
        record = self._records[path]
        if reason := record.get("omitted"):
            raise CheckpointError(reason)
        if owner_path not in self._owners:
            raise CheckpointError(_ABSENT)
        if "omitted" in record:
            return  # the reason is empty: a start hook makes this value

        owner = self._owners[owner_path]
        names = self._finder.names(owner)
        live = owner if key == SELF else attributes_of(owner).get(key, names.mutable_class_attributes.get(key))
        belongs_to_script = names.script_names and key not in names.framework_only_names
        if was_edited() and belongs_to_script and owner_path not in self.built_paths:
            # Note for `report` whether the restore overwrites a value that the user has edited.
            self._edits.before_replacing(path, record, live)

        if "tensors" in record:
            self._restore_value(path, owner, live)
        elif live is None:
            raise CheckpointError(_ABSENT)
        elif "state" in record:
            # The object may keep the state and change it, and it is needed again unless this call is the last.
            state = record["state"] if final else deepcopy(record["state"])
            live.load_state_dict(self._edits.value_to_restore(path, record, state, live.state_dict, is_state_dict=True))
        elif "generator" in record:
            generators.set_state(live, record["generator"])
        else:
            self._restore_module(live, record["module"])
        self.restored.add(path)

    def _restore_value(self, path: str, owner: Any, live: Any) -> None:
        """Restore an ordinary value: adapt it to any edit of the script, and copy it into `live` where possible."""
        key = split_path(path)[1]
        record = self._records[path]
        read_old_devices(record)
        saved = self._edits.value_to_restore(path, record, record["tensors"], lambda: live, is_state_dict=False)

        def is_clock_reading(value: Any) -> bool:
            return self._clocks.clock_of(value, type(owner), key) is not None

        set_attribute(owner, key, self._unpacker.restore_value(live, saved, is_clock_reading))

    def _restore_module(self, module: Any, saved: Mapping[str, torch.Tensor]) -> None:
        tensors = self._finder.tensors_of(module)
        for name, tensor in saved.items():
            if name not in tensors or tensors[name].shape != tensor.shape:
                raise CheckpointError(f"it has no tensor {name} of shape {list(tensor.shape)} now")
        for name, tensor in saved.items():
            tensors[name].detach().copy_(tensor)

    # Rebuilding an object that training had created, such as a meter from the first step

    def _fill_built_object(self, name: str, built: Any, keys: list[str]) -> None:
        """Restore the attributes `keys` of an object that the Unpacker has just built. Exempt ones become None."""
        self._add_new_attributes(built, keys)
        self.built_paths.add(name)
        for key in keys:
            path = f"{name}.{key}"
            if self._finder.is_exempt(path, built):
                set_attribute(built, key, None)
            elif "tensors" in self._records.get(path, ()):
                self._restore(path, final=False)
            else:
                self.built_paths.discard(name)
                raise CheckpointError(f"a {type(built).__name__} in it cannot be built without its attribute {key}")

    def _add_new_attributes(self, built: Any, saved_keys: list[str]) -> None:
        """If an edit has added attributes to the class's `__init__`, take their values from a new instance."""
        if added := self._source.set_by_constructor(type(built)).difference(saved_keys):
            try:
                first_values = attributes_of(type(built)())
            except Exception:
                raise CheckpointError(f"a {type(built).__name__} in it lacks the new attribute {min(added)}") from None
            for key in added & first_values.keys():
                set_attribute(built, key, first_values[key])


def _outer_paths(path: str) -> list[str]:
    """Return the paths of what holds this attribute, the outermost first."""
    return [path[: match.start()] for match in re.finditer(r"[.\[]", path)]
