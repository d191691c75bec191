"""Returns a built-in iterator to its saved position, or makes a new one there.

`node` is a dict that describes the saved iterator, and `view` describes the live one. In both, `shape` names its type.
`items` lists what it iterates over: `[files]` for `iter(files)`, or two iterators for a `zip`. `content` is its
position, in a form that depends on the shape:

    "sequence"          the number of items left
    "range", "count"    the arguments that give the remaining numbers
    "enumerate"         the next index
"""

import itertools
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from zrun.capture.variables.graph import Node
from zrun.capture.variables.views.view import ENDED, View


def seek(node: Node, iterator: Any, view: View | None) -> bool:
    """Move a built-in iterator to its saved position if that is possible, and return whether it is there."""
    assert view is not None
    saved: Any = node.get("content")
    if view.content == saved:
        return True

    if view.shape == "sequence":
        # `__setstate__` takes the next index: with 3 of 10 items left, that is 7.
        iterator.__setstate__(len(view.items[0]) - saved)
        return True

    # These cannot be set, but can be advanced if only their next number differs. An iterator over range(0, 10, 2) has
    # the content [0, 10, 2], and takes three steps to a saved [6, 10, 2]. A count has [next] or [next, stride].
    if view.shape in {"range", "count"} and view.content[1:] == saved[1:]:
        stride = saved[-1] if len(saved) > 1 else 1
        steps, rest = divmod(saved[0] - view.content[0], stride or 1)
        if steps > 0 and not rest:
            # A deque without room consumes the items, and keeps none.
            deque(itertools.islice(iterator, steps), maxlen=0)
            return True
    return False


def make_iterator(node: Node, items: list[Any]) -> Any:
    """Return a new iterator over `items`, which stands at the saved position."""
    return _ITERATORS[node["shape"]](node.get("content"), items)


def _iterator_at(left: int, items: list[Any]) -> Any:
    """Return an iterator with `left` items to go. One that has no `__setstate__` stays at its start."""
    iterator = iter(items[0])
    with suppress(AttributeError):
        iterator.__setstate__(max(0, len(items[0]) - left))
    return iterator


_ITERATORS: Final[dict[str, Callable[[Any, list[Any]], Any]]] = {
    ENDED: lambda *_: iter(()),
    "sequence": _iterator_at,
    "range": lambda bounds, _: iter(range(*bounds)),
    "count": lambda numbers, _: itertools.count(*numbers),
    "enumerate": lambda index, items: enumerate(items[0], index),
    "zip": lambda _, items: zip(*items, strict=False),
    "map": lambda _, items: map(*items),
}
