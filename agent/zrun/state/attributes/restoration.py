"""Puts the attributes that AttributeState has saved back into a restarted script, which may have been edited.

A saved value is not restored if it is exempt, describes the dead process (`clocks`, `markers`), or no longer fits the
script (`edits`). Whatever may make the training differ is reported.

An *owner* is an object whose attributes are saved, such as a callback, and the `finder` lists the live ones. *Start
hooks* are the framework's callbacks for the start of training and of an epoch. A *marker* is a flag such as
`self.hooks_registered`, and its Verdict says whether the work that it stands for was lost with the process.

The record of an attribute has one of the first five keys, and may have the others:

    "state"       the result of a state_dict(); under the attribute name SELF, that of the owner itself
    "module"      the parameters and buffers of a module
    "generator"   the state of a random generator
    "tensors"     any other value, even a plain number
    "omitted"     why the value could not be saved; empty if a start hook had made it and it had not changed since
    "set_up"      whether the omitted object existed before the first step, so that a restart has it too
    "outline"     a description of the value that the set-up had given it, which shows an edit of the script
"""

import inspect
import re
from collections.abc import Callable, Collection, Mapping
from copy import deepcopy
from itertools import repeat
from typing import Any, Final

import torch

from zrun.core.errors import CheckpointError, message_of
from zrun.core.strings.formatting import format_list
from zrun.restart import sources
from zrun.restart.resume.model_changes import NOT_RESTORED
from zrun.state.attributes import edits
from zrun.state.attributes.attribute_values import Unpacker, is_clock, is_object
from zrun.state.attributes.attributes import MAX_TENSORS, MAX_VALUES, SELF, Attributes, holds_tensors, is_stateful
from zrun.state.attributes.clocks import Clocks
from zrun.state.attributes.markers import DoneMarkers, Verdict
from zrun.state.attributes.method_source import MethodSource
from zrun.state.data import generators
from zrun.state.data.walker import CONTAINERS, attributes_of, set_attribute
from zrun.state.tensors import placement
from zrun.state.tensors.values import encode
from zrun.watch.objects.digests import SCALARS, is_dense
from zrun.watch.rank.context import current_rank

TOO_LONG: Final = f"has more than {MAX_VALUES} values or {MAX_TENSORS} tensors"
"""The end of the "omitted" reason of a value that is too large. Checkpoints store it, so the wording must stay."""
HINT: Final = (
    "Create objects before the first step, and keep their state in numbers, strings, tensors and containers of these. "
    "If it does not carry over between steps, exempt it with --set checkpoint.transient=NAME."
)
_ABSENT: Final = "it does not exist when training begins"
_REMOVED: Final = "the script no longer has it"
_REMOVED_HINT: Final = "If you have removed or renamed it, its state starts over, and nothing else is affected."


class Restoration:
    """Restores the saved `records` of one resume, which are keyed by `owner.attribute`.

    `apply` runs after each start hook, and `report` after the last. `outlines` describes the values that this process's
    set-up has made. Each path ends up in `restored`, in `left` if it is rightly left to the script, or in `problems`.
    The last two give the reason.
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
        self.left: dict[str, str] = {}
        self.problems: dict[str, str] = {}
        self.built: set[str] = set()
        """The paths of the objects that the restore has built, because the restarted script lacked them."""
        self.is_over = False

        self._finder = finder
        self._records = records
        self._outlines = outlines
        self._clocks = clocks
        self._source = source

        self._verdicts: dict[str, Verdict] = {}
        self._verdicts_by_class: dict[tuple[type, str], Verdict] = {}
        self._overridden: dict[str, list[str]] = {}
        """By path, descriptions of the script's edits that the saved value has overridden."""
        self._replaced: set[str] = set()
        """The script's attributes whose value the restore has changed, if the script was edited."""
        self._examined: set[str] = set()
        """The paths that `_may_undo_edit` has seen. Their live value may since have come from the restore."""
        self._owners: dict[str, Any] = {}
        self._unpacker = Unpacker(finder, {}, lambda *_: None)
        """Turns saved values into live ones. This one is a placeholder, which each `apply` replaces."""

    def apply(self, set_up: Collection[str], *, final: bool) -> set[str]:
        """Restore what can be, and return those paths. `set_up` has what this process has created or changed."""
        # The objects that this restore has built are listed attribute by attribute, as they were saved.
        survey = self._finder.find(lambda path, _: path in self.built)
        self._owners = {path: owner.value for path, owner in survey.owners.items()}
        self._unpacker = Unpacker(self._finder, self._owners, self._fill)
        self.restored = set()
        self.problems = {}
        self._follow_aliases(survey.aliases)

        # Say that `self.writer` could not be saved, and the restart lacks it. Restoring `self.has_writer = True` would
        # keep the script from creating it. So no plain value of an owner with a missing object is restored.
        missing_by_owner = {_split(path)[0]: path for path in self._records if self._is_missing(path, set_up)}
        causes_of_start_over: set[str] = set()
        for path in sorted(self._records, key=self._restore_order):
            owner_path = _split(path)[0]
            record = self._records[path]
            if path in self.restored or self._is_left_to_script(path):
                continue
            if owner_path in missing_by_owner and _is_plain(record):
                causes_of_start_over.add(missing_by_owner[owner_path])
                self.left[path] = f"it starts over, because {missing_by_owner[owner_path]} does"
                continue
            try:
                self._restore(path, final=final)
            except Exception as error:  # also from a load_state_dict() of the script
                self.problems[path] = message_of(error) or type(error).__name__
                if _has_objects(record.get("tensors")):
                    missing_by_owner.setdefault(owner_path, path)

        for path in causes_of_start_over:
            reason = self.problems.get(path, "it cannot be saved")
            self.problems[path] = f"{reason}, so the plain values of its owner start over too"
        for path in self.restored:
            self.left.pop(path, None)

        if final:
            self.is_over = True
            self._records = {}
            self._owners.clear()
            self._unpacker = Unpacker(self._finder, {}, lambda *_: None)
        return self.restored

    def report(self, *, quiet: bool) -> None:
        """Say which edits the restore has overridden and, unless `quiet`, what may make the training differ."""
        rank = current_rank()
        if rank.rank == 0:
            self._warn_of_edits()
        if quiet:
            return

        for path, problem in self.problems.items():
            is_inside_another = any(outer in self.problems for outer in _outer_paths(path))
            if not is_inside_another:
                hint = _REMOVED_HINT if problem == _ABSENT and sources.was_edited() else HINT
                rank.report_risk(NOT_RESTORED, f"{path} was not restored: {problem}", hint)
        for path in sorted(self.restored):
            if self._verdicts.get(path) is Verdict.UNSURE:
                message = f"{path} was restored, so the script skips work that may have been lost with its process"
                hint = f"If that work has to be done again after a restart, add --set checkpoint.transient={path}."
                rank.report_risk(NOT_RESTORED, message, hint)

    def _warn_of_edits(self) -> None:
        rank = current_rank()
        advice = "To use the script's value, resume with --set checkpoint.transient="
        for path in sorted(self.restored & self._overridden.keys()):
            for edit in self._overridden[path]:
                rank.warn(f"{edit}, but the resume has restored its saved value. {advice}{path}")
        if removed := [path for path, reason in self.left.items() if reason == _REMOVED]:
            rank.warn(f"the script no longer has {format_list(removed, 8)}; if renamed, it starts over")
        if replaced := sorted(self._replaced & self.restored):
            names = format_list(replaced, 8)
            rank.warn(f"the script was edited, but these have their saved values again: {names}. {advice}NAME")

    # What to restore

    def _follow_aliases(self, aliases: Mapping[str, str]) -> None:
        """Rename the records of objects that an earlier release, or the script before an edit, reached another way."""
        strays = [path for path in self._records if _split(path)[0] not in self._owners]
        if not strays or any(_has_objects(record.get("tensors")) for record in self._records.values()):
            return  # a saved reference says which object is meant
        for path in strays:
            alias = next((outer for outer in _outer_paths(path) if outer in aliases), None)
            if alias is not None:
                self._records.setdefault(aliases[alias] + path.removeprefix(alias), self._records.pop(path))

    def _restore_order(self, path: str) -> int:
        """Return a record's place in the order of restoring.

        Objects come before the flags that say that they exist. A state_dict() comes last, and overrides attributes.
        """
        if _split(path)[1] == SELF:
            return 2
        return 0 if _has_objects(self._records[path].get("tensors")) else 1

    def _is_missing(self, path: str, set_up: Collection[str]) -> bool:
        """Whether the value was not saved, and this process has not made it again.

        A history that was too long to save does not count, because it only begins again.
        """
        record = self._records[path]
        if "omitted" not in record or path in set_up or record.get("set_up"):
            return False
        return not record["omitted"].endswith(TOO_LONG) and not self._is_left_to_script(path)

    def _is_saved(self, owner: Any, key: str) -> bool:
        name = next((name for name, candidate in self._owners.items() if candidate is owner), None)
        record = self._records.get(f"{name}.{key}", {"omitted": ""})
        return "omitted" not in record and not is_clock(record.get("tensors"))

    def _is_left_to_script(self, path: str) -> bool:
        """Decide whether the attribute keeps the value that the script gives it, and note why."""
        owner_path, key = _split(path)
        owner = self._owners.get(owner_path)
        record = self._records[path]
        if self._finder.is_exempt(path, owner):
            self.left[path] = "it is exempt"
        elif owner is None or owner_path in self.built:
            return False
        elif "omitted" in record:
            # A stock callback's own state_dict() covers what it needs, such as the scheduler of Lightning's SWA.
            return key in self._finder.names(owner).framework and is_stateful(owner)
        elif self._was_removed(path, owner):
            self.left[path] = _REMOVED
        elif self._verdict(path, owner) is Verdict.PROCESS:
            self.left[path] = "it describes work that was lost with the process"
        else:
            return False
        return True

    def _was_removed(self, path: str, owner: Any) -> bool:
        """Whether the earlier set-up created this attribute, and the edited script neither has nor mentions it."""
        key = _split(path)[1]
        was_set_up = "outline" in self._records[path] and key != SELF
        is_mentioned = key in self._finder.names(owner).script or key in self._finder.names(owner).inherited
        return was_set_up and not is_mentioned and key not in attributes_of(owner) and not hasattr(type(owner), key)

    def _verdict(self, path: str, owner: Any) -> Verdict:
        """Return the verdict on an attribute.

        It is reached once, before the first restore hides what the new process had.
        """
        if path not in self._verdicts:
            key = _split(path)[1]
            record = self._records[path]
            saved = record.get("tensors")
            live = attributes_of(owner).get(key, inspect.getattr_static(type(owner), key, None))
            may_be_marker = "tensors" in record and (type(saved) in SCALARS or isinstance(saved, set))
            # Only a flag or set can be a marker. It is judged if no load hook sets it and the restore would change it.
            is_candidate = may_be_marker and key not in self._finder.loaded and not _equal(live, saved)
            self._verdicts[path] = self._judge(owner, key) if is_candidate else Verdict.STATE
        return self._verdicts[path]

    def _judge(self, owner: Any, key: str) -> Verdict:
        """One verdict holds for all instances of a class."""
        if (type(owner), key) not in self._verdicts_by_class:
            try:
                verdict = DoneMarkers(self._finder, self._source, self._is_saved).judge(owner, key)
            except Exception:  # odd source must not cost the whole state
                verdict = Verdict.UNSURE
            self._verdicts_by_class[type(owner), key] = verdict
        return self._verdicts_by_class[type(owner), key]

    # Restoring

    def _restore(self, path: str, *, final: bool) -> None:
        owner_path, key = _split(path)
        record = self._records[path]
        if record.get("omitted") or owner_path not in self._owners:
            raise CheckpointError(record.get("omitted") or _ABSENT)
        if "omitted" in record:
            return  # the reason is empty: a start hook makes this value

        owner = self._owners[owner_path]
        live = owner if key == SELF else attributes_of(owner).get(key, self._finder.names(owner).shared.get(key))
        if sources.was_edited() and self._may_undo_edit(path, owner, live):
            self._replaced.add(path)

        if "tensors" in record:
            self._restore_value(path, owner, live)
        elif live is None:
            raise CheckpointError(_ABSENT)
        elif "state" in record:
            # The object may keep the state and change it, and it is needed again unless this call is the last.
            state = record["state"] if final else deepcopy(record["state"])
            live.load_state_dict(self._fitted(path, state, live.state_dict, exported=True))
        elif "generator" in record:
            generators.set_state(live, record["generator"])
        else:
            self._restore_module(live, record["module"])
        self.restored.add(path)

    def _may_undo_edit(self, path: str, owner: Any, live: Any) -> bool:
        """Whether `live` may come from an edit, by the set-up or by a start hook, and is about to be replaced.

        This only decides a warning. An edit is ruled out if the value is the one that the earlier set-up gave, which
        takes a *complete* outline: that of a number has its value, but that of a tensor only its shape.

        From the second `apply` on, `live` may come from the restore itself. Then only a scalar counts, which differs
        from the saved one because a start hook has set it since.
        """
        owner_path, key = _split(path)
        record = self._records[path]
        names = self._finder.names(owner)
        if not names.script or key in names.framework or owner_path in self.built:
            return False
        if "tensors" in record and (is_clock(record["tensors"]) or _equal(live, record["tensors"])):
            return False

        is_first_time = path not in self._examined
        self._examined.add(path)
        if not is_first_time and "tensors" not in record:
            return False

        live_outline = edits.outline(live) if "tensors" in record else self._outlines.get(path)
        is_as_before = (
            live_outline is not None and live_outline == record.get("outline") and edits.is_complete(live_outline)
        )
        return not is_as_before and (is_first_time or type(live) in SCALARS)

    def _restore_value(self, path: str, owner: Any, live: Any) -> None:
        key = _split(path)[1]
        record = self._records[path]
        if "on_cpu" in record:
            _read_old_devices(record)
        saved = self._fitted(path, record["tensors"], lambda: live, exported=False)

        def is_reading(value: Any) -> bool:
            return self._clocks.clock_of(value, type(owner), key) is not None

        set_attribute(owner, key, self._unpacker.merged(live, saved, is_reading))

    def _restore_module(self, module: Any, saved: Mapping[str, torch.Tensor]) -> None:
        tensors = self._finder.tensors_of(module)
        for name, tensor in saved.items():
            if name not in tensors or tensors[name].shape != tensor.shape:
                raise CheckpointError(f"it has no tensor {name} of shape {list(tensor.shape)} now")
        for name, tensor in saved.items():
            tensors[name].detach().copy_(tensor)

    def _fitted(self, path: str, saved: Any, get_live: Callable[[], Any], *, exported: bool) -> Any:
        """Return the saved value, adapted to an edit of the script. `exported` says that it is a state_dict()."""
        old = self._records[path].get("outline")
        new = self._outlines.get(path)
        if old is None or new is None or old == new:
            return saved
        merge = edits.Merge(exported=exported)
        fitted = merge.merged(path, saved, old, new, get_live())
        self._overridden[path] = merge.overridden
        return fitted

    def _fill(self, name: str, built: Any, keys: list[str]) -> None:
        """Restore the attributes `keys` of an object that the Unpacker has just built. Exempt ones become None."""
        if added := self._source.set_by_constructor(type(built)).difference(keys):
            try:  # an edit has given the class more attributes
                first_values = attributes_of(type(built)())
            except Exception:
                raise CheckpointError(f"a {type(built).__name__} in it lacks the new attribute {min(added)}") from None
            for key in added & first_values.keys():
                set_attribute(built, key, first_values[key])

        self.built.add(name)
        for key in keys:
            path = f"{name}.{key}"
            if self._finder.is_exempt(path, built):
                set_attribute(built, key, None)
            elif "tensors" in self._records.get(path, ()):
                self._restore(path, final=False)
            else:
                self.built.discard(name)
                raise CheckpointError(f"a {type(built).__name__} in it cannot be built without its attribute {key}")


def _split(path: str) -> tuple[str, str]:
    """Return the owner's path and the attribute's name."""
    owner_path, _, key = path.rpartition(".")
    return owner_path, key


def _outer_paths(path: str) -> list[str]:
    """Return the paths of what holds this attribute, the outermost first."""
    return [path[: match.start()] for match in re.finditer(r"[.\[]", path)]


def _is_plain(record: Mapping[str, Any]) -> bool:
    return "tensors" in record and not holds_tensors(record["tensors"]) and not _has_objects(record["tensors"])


def _has_objects(saved: Any) -> bool:
    values = [saved]
    for value in values:  # grows during the iteration
        if is_object(value):
            return True
        if isinstance(value, CONTAINERS):
            values += value.values() if isinstance(value, dict) else value
    return False


def _read_old_devices(record: Mapping[str, Any]) -> None:
    """Up to 0.5.0, a record said itself which of its tensors were on the host. At first, one flag stood for all."""
    tensors: dict[str, torch.Tensor] = {}
    encode(record["tensors"], "", tensors)
    flags = record["on_cpu"] if isinstance(record["on_cpu"], list) else repeat(record["on_cpu"])
    for tensor, was_on_host in zip(tensors.values(), flags, strict=False):
        if was_on_host:
            placement.set_destination(tensor, placement.HOST)


def _equal(live: Any, saved: Any) -> bool:
    """Compare plain data. Anything else counts as different."""
    if is_dense(live) and is_dense(saved):
        return live.shape == saved.shape and live.dtype == saved.dtype and torch.equal(live, saved.to(live.device))
    try:
        return bool(live == saved)
    except Exception:  # such as a container of tensors or arrays
        return False
