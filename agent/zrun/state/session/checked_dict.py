"""The dict behind `run.state`, which refuses at the assignment what a save would refuse.

It cannot see a change inside one of its values, such as an `append`. A save reports those.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any, Final

from zrun.core.compat import Self
from zrun.core.errors import CheckpointError, UsageError
from zrun.state.tensors import small_tensors
from zrun.state.tensors.values import encode

_MAX_CHECKED: Final = 128
"""How many values one assignment examines. A script may assign its whole, growing history in every step."""


class _EqualToDict(type):
    """Makes the class a key equal to `dict`, so that tables by exact type, as in `yaml.safe_dump`, still find it."""

    def __eq__(cls, other: object) -> bool:
        return other is cls or other is dict

    def __hash__(cls) -> int:
        return hash(dict)


class CheckedDict(dict[str, Any], metaclass=_EqualToDict):
    """A plain dict, unless `is_checked` is set. Its copies are never checked."""

    is_checked = False

    def check(self, values: Mapping[str, Any]) -> None:
        """Raise UsageError if this dict is checked, and a save would refuse the `values`."""
        if not self.is_checked:
            return
        try:
            _check_some(values)
        except CheckpointError as error:
            raise UsageError(f"run.state cannot save this value: {error}", error.hint) from None

    def __setitem__(self, key: str, value: Any) -> None:
        self.check({key: value})
        super().__setitem__(key, value)

    def setdefault(self, key: str, default: Any = None, /) -> Any:
        if key not in self:
            self[key] = default
        return self[key]

    def update(self, /, *others: Any, **named: Any) -> None:
        values = dict(*others, **named)
        self.check(values)
        super().update(values)

    def __ior__(self, other: Any) -> Self:  # type: ignore[override, misc]
        self.update(other)
        return self

    def __reduce_ex__(self, _protocol: object) -> tuple[Any, ...]:
        # A file of the script must not need zrun. `torch.load` allows a call of OrderedDict, but none of dict.
        return OrderedDict, (), None, None, iter(self.items())


def _check_some(values: Any) -> None:
    """Check the outermost and the newest values in containers. Raises CheckpointError."""
    waiting = deque([("run.state", values)])
    budget = _MAX_CHECKED
    while waiting:
        where, value = waiting.popleft()
        items: Iterable[tuple[Any, Any]]
        if type(value) in (dict, OrderedDict, Counter, defaultdict):
            items = reversed(value.items())
        elif type(value) in (list, tuple, deque):
            items = zip(reversed(range(len(value))), reversed(value), strict=True)
        elif type(value) in (set, frozenset):
            encode(set(islice(value, budget)), where)
            continue
        else:
            small_tensors.check(value, where)
            continue

        for key, item in islice(items, budget):
            encode(key, f"{where} (a key)")
            waiting.append((f"{where}/{key}", item))
            budget -= 1
