"""Keeps a resume from silently undoing an edit of the script.

Each saved attribute carries an *outline*, a short description of the value that the script's set-up gave it. If the
restarted script gives it another value, the user has edited it. A three-way merge then decides what to restore.

Its inputs are the `old` outline, the `new` outline and the `saved` value. For a plain attribute:

    old      new      saved   result
    0.1      0.1      0.05    0.05, because nothing was edited
    0.1      0.2      0.1     0.2, because training had not changed the value
    0.1      0.2      0.05    0.05, and the edit is reported as overridden
    a list   a dict   any     CheckpointError

A dict is merged key by key.
"""

from collections import deque
from copy import copy
from typing import Any, Final

import torch

from zrun.core.errors import CheckpointError
from zrun.state.attributes.attribute_values import entries_of, is_clock
from zrun.watch.objects.digests import is_array
from zrun.watch.objects.proxies import is_dead_proxy

_MAX_KEYS: Final = 64
_MAX_DEPTH: Final = 3
_MAX_HANDWRITTEN_LENGTH: Final = 8


def outline(value: Any, depth: int = _MAX_DEPTH) -> dict[str, Any]:
    """Describe a value by its `kind`, and by its `number`, its `shape` or the outlines of its `entries`."""
    if value is None:
        return {"kind": "other", "none": True}
    if is_dead_proxy(value):
        return {"kind": "other"}
    if type(value) in {bool, int, float}:
        return {"kind": "number", "number": repr(value)}
    if isinstance(value, torch.Tensor) or is_array(value):
        return {"kind": "tensor", "shape": list(value.shape)}
    if isinstance(value, (list, tuple, deque)):
        return {"kind": "sequence", "shape": [len(value)]}
    if not isinstance(value, dict):
        return {"kind": "set" if isinstance(value, (set, frozenset)) else "other"}
    # A dict that is too deep, too large or has unusual keys gets no entries, so an edit inside it goes unnoticed.
    if not depth or len(value) > _MAX_KEYS or not all(type(key) in {str, int} for key in value):
        return {"kind": "dict"}
    return {"kind": "dict", "entries": {key: outline(item, depth - 1) for key, item in value.items()}}


def is_complete(described: dict[str, Any]) -> bool:
    """Whether an outline tells the whole value, as for 0.1, None or [], so that an equal one rules an edit out."""
    if "entries" in described:
        return all(map(is_complete, described["entries"].values()))
    return "number" in described or "none" in described or described.get("shape") == [0]


class Merge:
    """Fits one saved value to the edited script. `overridden_edits` then describes the edits that have no effect.

    The entries of a state_dict() are restored even if training has never changed them, as the framework would do.
    """

    def __init__(self, *, is_state_dict: bool) -> None:
        self.overridden_edits: list[str] = []
        self._is_state_dict = is_state_dict

    def merged(self, path: str, saved: Any, old: dict[str, Any], new: dict[str, Any], live: Any) -> Any:
        """Return what to restore, given the `old` and `new` outlines and the `live` value.

        Raises:
            CheckpointError: If the value has another form now, which the edited code relies on.

        """
        if old == new or is_clock(saved):  # a clock's reading differs in every process, without any edit
            return saved

        kinds = {old["kind"], new["kind"]}
        # The kind "other", as of None, says nothing about the form that the script expects.
        is_reshaped = "other" not in kinds and (len(kinds) > 1 or old.get("shape") != new.get("shape"))
        if is_reshaped and not self._is_state_dict:
            raise CheckpointError(f"the script now sets it up as {_describe(new)}, not as {_describe(old)}")

        if _looks_handwritten(old) and _looks_handwritten(new):
            is_changed_by_training = outline(saved) != old
            edit = f"{path} starts as {new['number']} now, not as {old['number']}"
            return self._merge_number(saved, live, edit, is_changed_by_training=is_changed_by_training)
        return self._merge_entries(path, saved, old, new, live)

    def _merge_number(self, saved: Any, live: Any, edit: str, *, is_changed_by_training: bool) -> Any:
        """Choose between the saved value and the `live` number, which the user has edited."""
        if self._is_state_dict:
            # The saved value always wins. That is expected of a counter, but is worth a report for a setting.
            if not is_changed_by_training:
                self.overridden_edits.append(edit)
            return saved

        if is_changed_by_training:
            self.overridden_edits.append(edit)
            return saved
        return live

    def _merge_entries(self, path: str, saved: Any, old: dict[str, Any], new: dict[str, Any], live: Any) -> Any:
        """Merge a dict key by key. Any other value is restored as it was saved."""
        entries = entries_of(saved)
        if entries is None or not ("entries" in old and "entries" in new and isinstance(live, dict)):
            return saved

        merged = copy(entries)
        for key, new_outline in new["entries"].items():
            if key in old["entries"] and key in entries:  # all three versions have it
                merged[key] = self.merged(
                    f"{path}[{key}]", entries[key], old["entries"][key], new_outline, live.get(key)
                )
            elif key not in old["entries"] and key not in entries and key in live:  # the edit has added it
                merged[key] = live[key]
        if not self._is_state_dict:
            for key in old["entries"].keys() - new["entries"].keys():  # the edit has removed it
                merged.pop(key, None)
        return merged


def _looks_handwritten(value: dict[str, Any]) -> bool:
    """Whether it looks like a number that somebody wrote. A measured or random one differs without any edit."""
    return "number" in value and len(value["number"]) <= _MAX_HANDWRITTEN_LENGTH


def _describe(value: dict[str, Any]) -> str:
    size = " x ".join(map(str, value.get("shape", ())))
    return f"a {value['kind']} of size {size}" if size else f"a {value['kind']}"
