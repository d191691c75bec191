"""Words the finding that a loader's worker has stalled or died while it imported the script."""

from typing import TypedDict


class ScriptImport(TypedDict):
    script: str
    """The name of its file."""
    lacks_guard: bool
    """The loader was started from outside `if __name__ == "__main__":`."""


def describe_import(script_import: ScriptImport, outcome: str) -> str:
    """`outcome` is what the script's name follows, such as "died while importing"."""
    finding = f"a DataLoader worker or its fork server {outcome} {script_import['script']}"
    if script_import["lacks_guard"]:
        return f'{finding}, which trains again when imported; put the training under `if __name__ == "__main__":`'
    return f"{finding}; that import runs everything outside the script's main guard again"
