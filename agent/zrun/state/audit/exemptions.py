"""The attributes that the user has declared to carry nothing over a restart. zrun neither saves nor reports them."""

import re
from typing import Any

from zrun.state.data.object_access import dict_of
from zrun.watch.rank.context import current_rank


def declared_transient(owner: Any) -> set[str]:
    """Return the names in the class attribute `zrun_transient`."""
    names = getattr(type(owner), "zrun_transient", ())
    names = dict_of(owner).get("zrun_transient", names)
    return {names} if isinstance(names, str) else set(names)


class Exemptions:
    """The job's `checkpoint.transient`.

    An entry is an attribute's name, `Class.name`, or a path as zrun prints it, and `*` in it stands for any text. It
    also covers what that attribute holds.
    """

    def __init__(self) -> None:
        entries = [re.escape(entry).replace(r"\*", ".*") for entry in current_rank().settings.transient]
        self._pattern = re.compile(rf"(^|\.)({'|'.join(entries)})($|[.\[])") if entries else None

    def covers(self, path: str, owner: type | None = None) -> bool:
        """Whether the attribute at `path`, which belongs to an instance of `owner`, is exempt."""
        if self._pattern is None:
            return False
        name = path.rpartition(".")[2]
        by_class = [f"{base.__name__}.{name}" for base in owner.__mro__] if owner is not None else []
        return any(map(self._pattern.search, [path, *by_class]))
