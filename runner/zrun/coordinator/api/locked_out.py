"""Remembers the nodes that came to join without a token, so that a waiting first node can say why they stay away.

Such a node requests /api/locked-out/JOB_NAME/NODE and is refused like any stranger. Only that path is kept.
"""

from typing import Final

from zrun.core.auth.tokens import LOCKED_OUT_PATH

_MOST: Final = 4096
_LONGEST: Final = 320


class LockedOut:
    def __init__(self) -> None:
        self._nodes: dict[str, str] = {}

    def note(self, path: str) -> None:
        """Called with the path of each request that had no valid token."""
        if path.startswith(f"{LOCKED_OUT_PATH}/") and len(path) <= _LONGEST and len(self._nodes) < _MOST:
            name, _, node = path.removeprefix(f"{LOCKED_OUT_PATH}/").partition("/")
            if node and node.isprintable():
                self._nodes[node] = name

    def nodes(self, name: str) -> list[str]:
        """Return the nodes that wanted to join a job of this name."""
        return sorted(node for node, wanted in self._nodes.items() if wanted == name)
