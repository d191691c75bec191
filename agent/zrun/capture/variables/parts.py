"""Finds the saved objects that are also *parts* of large data, as after `row = dataset[5]`.

Large data that training does not change is not saved, because a restart's set-up makes it again. A resume must give
`row` that very row. A copy would not show later changes of the data, nor pass its own on.

So a save calls `find` for each part's *route*, which is its position at each depth: `[5, 0]` for `dataset[5][0]`. A
resume calls `follow` with those routes. A saved object is known by its *index* among all saved objects.
"""

import gc
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Any, Final

import torch

from zrun.capture.variables import atoms
from zrun.state.data.object_access import attributes_of
from zrun.state.data.walker import CONTAINERS
from zrun.watch.objects.digests import SCALARS, is_dense

_BUILT_IN: Final = frozenset({list, tuple, dict})
_CHUNK: Final = 512


def find(data: Any, indexes: Mapping[int, int]) -> list[list[Any]]:
    """Return [index, route] for each saved object inside `data`. `indexes` maps the objects' ids to their indexes."""
    wanted = dict(indexes)
    matches: list[list[Any]] = []
    rows = iter(_parts_of(data))
    start = 0
    while chunk := list(islice(rows, _CHUNK)):
        # The fast test spares most chunks the slow search for routes.
        if _reaches(chunk, wanted):
            for position, row in enumerate(chunk, start):
                _collect(row, [position], wanted, matches)
        start += _CHUNK
    return matches


def follow(data: Any, routes: Iterable[Sequence[int]]) -> list[Any]:
    """Return the part at the end of each route, or MISSING."""
    rows = _parts_of(data)
    parts = []
    for first, *rest in routes:
        part = _at(rows, first)
        for position in rest:
            part = _at(_parts_of(part), position)
        parts.append(part)
    return parts


def _at(parts: Sequence[Any], position: int) -> Any:
    return parts[position] if position < len(parts) else atoms.MISSING


def _reaches(level: list[Any], wanted: Mapping[int, int]) -> bool:
    """Return whether these values are or hold one that is `wanted`.

    It looks at one depth after the other. For plain rows, that takes hardly any Python code.
    """
    while True:
        all_kinds = set(map(type, level))
        kinds = all_kinds - SCALARS
        if not kinds:
            return False

        if kinds != all_kinds:
            level = [value for value in level if type(value) not in SCALARS]
        if not wanted.keys().isdisjoint(map(id, level)):
            return True

        if kinds <= _BUILT_IN:
            level = gc.get_referents(*level)  # the contents of all these containers, in one native call
        else:
            level = [part for holder in level for part in _parts_of(holder)]


def _collect(value: Any, route: list[int], wanted: dict[int, int], matches: list[list[Any]]) -> None:
    """Append the wanted objects in `value` to `matches`. Each leaves `wanted`, so only its first route is kept."""
    if id(value) in wanted:
        matches.append([wanted.pop(id(value)), route])
    for position, part in enumerate(_parts_of(value)):
        if type(part) not in SCALARS:
            _collect(part, [*route, position], wanted, matches)


def _parts_of(value: Any) -> Sequence[Any]:
    """Return the objects directly inside a value.

    Callers need no check for cycles: bulk.py has computed a digest of the data, which is possible only without them.
    """
    kind = type(value)
    if kind in {list, tuple}:
        return value  # type: ignore[no-any-return]
    if kind in SCALARS or issubclass(kind, (set, frozenset, torch.UntypedStorage)):
        return ()
    if issubclass(kind, CONTAINERS):
        return list(dict.values(value) if issubclass(kind, dict) else value)
    if is_dense(value):
        return [value.untyped_storage()]

    package = str(kind.__module__).partition(".")[0]
    if package == "numpy" and kind.__name__ == "ndarray":
        # An array of numbers holds no objects, but may be a view of another array, its `base`.
        return value.ravel().tolist() if value.dtype.hasobject else [value.base]
    if package == "pandas":
        columns = [column for _, column in value.items()] if kind.__name__ == "DataFrame" else [value]
        return [cell for column in columns if getattr(column, "dtype", None) == "object" for cell in column.tolist()]
    # Images and immutable values such as paths have no parts. Those of any other object are its attributes.
    is_object = package != "PIL" and atoms.encode(value) is atoms.MISSING
    return list(attributes_of(value).values()) if is_object else ()
