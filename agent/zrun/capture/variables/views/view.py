"""Describes one live value: its kind, what identifies it, its own content, and the values that it holds.

To resume a plain loop, zrun saves all values that the script's variables reach. The restarted script runs its set-up
again, and zrun then updates those values in place, or constructs the ones that are missing. Saving, restoring and
comparing all use a `View` of each value, so they agree on what the state is.

Some examples:

    value              kind       shape                        content   holds
    [a, b]             LIST       ["builtins", "list", None]             items: a, b
    Meter()            OBJECT     ["__main__", "Meter"]                  members: its attributes
    iter([a, b])       ITERATOR   "sequence"                   2 left    items: the list
    open("data.txt")   INPUT      "data.txt"                   offset
    a logger           FIXED      ["logging", "Logger"]

Immutable values such as numbers are called *atoms*. They are stored directly, and have no View. Any other value that
fits no kind raises UnseenError.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import torch

from zrun.capture.script import frames
from zrun.core.compat import StrEnum
from zrun.state.data.object_access import attributes_of, dict_of


class Kind(StrEnum):
    """The kinds of value that can be saved. Their strings are stored."""

    SCOPE = "scope"
    """The variables of a frame, a module or a class."""
    LIST = "list"
    """A list or a deque."""
    TUPLE = "tuple"
    DICT = "dict"
    SET = "set"
    TEXT = "text"
    """A string or bytes that is too long for an atom."""
    OBJECT = "object"
    """An instance that consists of its attributes."""
    FUNCTION = "function"
    METHOD = "method"
    PARTIAL = "partial"
    CACHE = "cache"
    """A function under `lru_cache`."""
    TENSOR = "tensor"
    SHARDED = "sharded"
    """A tensor that is distributed over the ranks, such as a DTensor."""
    STORAGE = "storage"
    ARRAY = "array"
    """A NumPy array with memory of its own."""
    ARRAY_VIEW = "array-view"
    BUFFER = "buffer"
    RANDOM = "random"
    HELD = "held"
    """A tensor or storage of a model or an optimizer, which TrainState saves separately."""
    GENERATOR = "generator"
    ITERATOR = "iterator"
    PASS = "pass"  # noqa: S105 - not a password
    """An iterator over a DataLoader."""
    INPUT = "input"
    """A file that is open for reading."""
    LOG = "log"
    """A file that is open for writing."""
    CLOSED = "closed"
    """A file that has been closed."""
    TABLE = "table"
    """A library's data, which is only compared."""
    FIXED = "fixed"
    """A value that zrun cannot construct, such as a logger. The restarted script must create one of the same shape.

    Only the values that it holds are restored.
    """
    UNCHANGED = "unchanged"
    """A large container or text that training has not changed, so that the set-up creates it again."""


DIGESTED: Final = frozenset({Kind.TABLE, Kind.UNCHANGED})
"""The kinds of which only a digest is saved."""
ENDED: Final = "ended"
"""The shape of any exhausted iterator."""


@dataclass(slots=True)
class View:
    """One value, without the insides of the values that it holds.

    `shape` is what cannot be changed in place, such as a class or a size, and `content` is what can. Both are JSON. A
    live value can take a saved one's content if their kinds and shapes agree. `keys`, `items` and `members` are the
    live values that it holds.
    """

    kind: Kind
    shape: Any = None
    content: Any = None
    keys: Sequence[Any] | None = None
    items: Sequence[Any] = ()
    members: dict[str, Any] = field(default_factory=dict)
    """The attributes by name. A name that ends in `]` is no attribute: `[function]` is what an `lru_cache` wraps."""
    data: torch.Tensor | None = None
    """The value's memory as bytes, not copied."""


class UnseenError(Exception):
    """The value may have state that cannot be saved or compared. The message says what it is."""


def state_attributes(value: Any) -> dict[str, Any]:
    """Return the attributes of an object that belong to its state.

    Python's special names are left out. So is the bookkeeping of `fully_shard`, `__composable...`, whose name is random
    and would not match after a restart.
    """
    # `attributes_of` leaves out a dead weak proxy. It must be seen here, or a resume would delete the attribute.
    attributes = {**dict_of(value), **attributes_of(value)}.items()
    return {
        name: member for name, member in attributes if not (frames.is_special(name) or name.startswith("__composable"))
    }
