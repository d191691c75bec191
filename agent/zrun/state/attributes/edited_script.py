"""Fits saved attributes to a script that was edited before the resume, and warns of edits that have no effect.

If the user changes `self.weight = 0.1` to 0.2, a restore could silently bring 0.1 back. So each saved record has an
*outline*, a short description of the value that the set-up had made, to compare with that of the new set-up.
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
    """Collects the edits that one resume undoes. `outlines` describes, by path, what this process's set-up has made.

    There are two ways to find them, and `warn` reports both:

    - `value_to_restore` compares the old and new outlines, and so can name an edit, such as "starts as 0.2 now, not as
      0.1".
    - `before_replacing` also covers what outlines miss, such as a tensor's values. It can only suspect an edit, because
      the script's source has changed and the restore overwrites the attribute.
    """

    def __init__(self, outlines: Mapping[str, Any]) -> None:
        self._outlines = outlines
        self._known_edits: dict[str, list[str]] = {}
        """By path, descriptions of the script's edits that the saved value has overridden."""
        self._suspected_edits: set[str] = set()
        """The paths at which the restore may have overwritten an edit."""
        self._examined: set[str] = set()
        """The paths whose outline `before_replacing` has compared already."""

    def value_to_restore(
        self, path: str, record: Mapping[str, Any], saved: Any, get_live: Callable[[], Any], *, is_state_dict: bool
    ) -> Any:
        """Return the value to restore. That is `saved`, with those of the script's edits that can be kept.

        For example, an edited number is kept if training had never changed it, unless it is part of a state_dict().
        """
        old_outline = record.get("outline")
        new_outline = self._outlines.get(path)
        # An edit shows only as a difference between two outlines.
        if old_outline is None or new_outline is None or old_outline == new_outline:
            return saved
        merge = edits.Merge(is_state_dict=is_state_dict)
        merged_value = merge.merged(path, saved, old_outline, new_outline, get_live())
        self._known_edits[path] = merge.overridden_edits
        return merged_value

    def before_replacing(self, path: str, record: Mapping[str, Any], live: Any) -> None:
        """Note whether the `live` value, which the restore is about to overwrite, may come from an edit.

        It is called only if the script's source has changed.
        """
        # Despite its name, "tensors" holds any ordinary value. Other records hold a state, such as a state_dict().
        is_value = "tensors" in record
        # An equal value loses nothing, and a clock's reading differs in every process, even without an edit.
        if is_value and (is_clock(record["tensors"]) or are_equal(live, record["tensors"])):
            return

        # The restore runs again after each of the framework's callbacks. From the second time on, `live` may be what
        # the restore itself has put there. So look again only at a scalar: if that differs, a callback has set it.
        if path in self._examined and not (is_value and type(live) in SCALARS):
            return
        self._examined.add(path)

        # An unchanged outline rules an edit out only if it is complete, as a number's is. A tensor's has no values.
        outline = edits.outline(live) if is_value else self._outlines.get(path)
        is_as_before = outline is not None and outline == record.get("outline") and edits.is_complete(outline)
        if not is_as_before:
            self._suspected_edits.add(path)

    def warn(self, restored: set[str], removed: list[str]) -> None:
        """Warn of the edits at the `restored` paths, and of saved attributes that the script has `removed`."""
        rank = current_rank()
        for path in sorted(restored & self._known_edits.keys()):
            for edit in self._known_edits[path]:
                rank.warn(f"{edit}, but the resume has restored its saved value. {_ADVICE}{path}")
        if removed:
            rank.warn(f"the script no longer has {format_list(removed, 8)}; if renamed, it starts over")
        if replaced := sorted(self._suspected_edits & restored):
            names = format_list(replaced, 8)
            rank.warn(f"the script was edited, but these have their saved values again: {names}. {_ADVICE}NAME")
