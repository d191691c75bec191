"""Recognizes a directory that was unpacked from `zrun bundle`, and so has only a part of its run."""

from typing import Final

from zrun.core.errors import NotFoundError
from zrun.core.lenient_json import read_json
from zrun.core.run_dir import RunFolder

MANIFEST: Final = "bundle.json"
"""Its key `left_out` lists what the bundle lacks, in words."""


def describe_omissions(folder: RunFolder | None) -> str:
    """Say what the bundle has left out. Empty for a whole run."""
    left_out = read_json(folder.root / MANIFEST).get("left_out") if folder else None
    if folder is None or not isinstance(left_out, list):
        return ""
    return f"{folder.job} is an unpacked bundle, which leaves out {'; '.join(map(str, left_out))}"


def require_whole_run(folder: RunFolder | None, needed: str) -> None:
    """Raise NotFoundError for a bundle, whose lack of the `needed` files says nothing about its job."""
    if describe_omissions(folder):
        raise NotFoundError(f"a bundle does not include the job's {needed}", "use the original run directory")
