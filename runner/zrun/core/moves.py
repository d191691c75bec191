"""Translates the paths that a run has recorded, after a folder above it was renamed, copied or mounted elsewhere."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any, Final

from zrun.core.strings.text import map_leaves

_SEPARATORS: Final = r"\s=:,;'\""
"""What may stand next to a path within a longer text, as in `--out=/a`, `/a:/b` or `/a/train.py:12`."""


@dataclass(frozen=True, slots=True)
class Move:
    """What was in the folder `old` is now in `new`. Both paths are absolute."""

    old: str
    new: str

    def reverse(self) -> "Move":
        return Move(self.new, self.old)

    def apply(self, value: Any) -> Any:
        """Return a text or a JSON value with each path below `old` changed to that below `new`."""
        end = rf"(?![^/{_SEPARATORS}])"
        # After a move into a subfolder, the new paths lie below `old` too, and must stay as they are.
        is_not_new = f"(?!{re.escape(self.new)}{end})" if PurePath(self.new).is_relative_to(self.old) else ""
        pattern = re.compile(f"(?<![^{_SEPARATORS}]){is_not_new}{re.escape(self.old)}{end}")
        return map_leaves(value, str, lambda text: pattern.sub(lambda _: self.new, text), keys=True)


def possible_moves(old: PurePath, new: PurePath) -> Iterator[Move]:
    """Yield each move that takes `old` to `new`: that of the folder itself, and then those of its parents."""
    while old != new and old.name and new.name:
        yield Move(str(old), str(new))
        if old.name != new.name:
            return
        old = old.parent
        new = new.parent
