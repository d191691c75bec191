"""Fits saved attributes to a script that was edited before the resume, and warns of edits that have no effect.

If the user changes `self.weight = 0.1` to 0.2, a restore could silently bring 0.1 back. So each saved record has an
*outline*, a short description of the value that the set-up had made, to compare with that of the new set-up. A record
has a plain value under the key "tensors".
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from zrun.core.strings.formatting import format_list
from zrun.state.attributes import edits
from zrun.state.attributes.attribute_values import is_clock
from zrun.state.attributes.records import are_equal
from zrun.watch.objects.digests import SCALARS
from zrun.watch.rank.context import current_rank

_ADVICE: Final = "To use the script's value, resume with --set checkpoint.transient="


class EditedScript:
    """Follows one resume. `outlines` describes, by path, the values that this process's set-up has made."""

    def __init__(self, outlines: Mapping[str, Any]) -> None:
        self._outlines = outlines
        self._overridden: dict[str, list[str]] = {}
        """By path, descriptions of the script's edits that the saved value has overridden."""
        self._replaced: set[str] = set()
        """The script's attributes whose value the restore has changed, if the script was edited."""
        self._examined: set[str] = set()

    def fitted(
        self, path: str, record: Mapping[str, Any], saved: Any, get_live: Callable[[], Any], *, is_state_dict: bool
    ) -> Any:
        """Return the saved value, adapted to an edit of the script."""
        old = record.get("outline")
        new = self._outlines.get(path)
        if old is None or new is None or old == new:
            return saved
        merge = edits.Merge(is_state_dict=is_state_dict)
        fitted = merge.merged(path, saved, old, new, get_live())
        self._overridden[path] = merge.overridden
        return fitted

    def before_replacing(self, path: str, record: Mapping[str, Any], live: Any) -> None:
        """Note for the warning if `live` may come from an edit, by the set-up or by a callback."""
        is_value = "tensors" in record
        if is_value and (is_clock(record["tensors"]) or are_equal(live, record["tensors"])):
            return

        # The restore runs again after each callback, so `live` may come from the restore itself. Only of a scalar is it
        # certain that it differs because a callback has set it since.
        if path in self._examined and not (is_value and type(live) in SCALARS):
            return
        self._examined.add(path)

        # The outline of a number is complete, and rules an edit out. That of a tensor has only its shape.
        outline = edits.outline(live) if is_value else self._outlines.get(path)
        is_as_before = outline is not None and outline == record.get("outline") and edits.is_complete(outline)
        if not is_as_before:
            self._replaced.add(path)

    def warn(self, restored: set[str], removed: list[str]) -> None:
        rank = current_rank()
        for path in sorted(restored & self._overridden.keys()):
            for edit in self._overridden[path]:
                rank.warn(f"{edit}, but the resume has restored its saved value. {_ADVICE}{path}")
        if removed:
            rank.warn(f"the script no longer has {format_list(removed, 8)}; if renamed, it starts over")
        if replaced := sorted(self._replaced & restored):
            names = format_list(replaced, 8)
            rank.warn(f"the script was edited, but these have their saved values again: {names}. {_ADVICE}NAME")
