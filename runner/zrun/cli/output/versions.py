"""Words the commit and the packages with which a run's attempts began."""

from itertools import pairwise
from typing import Final

from zrun.core.strings.formatting import format_list
from zrun.wire.versions import Versions, list_changed_packages

_MAIN_PACKAGES: Final = ("torch", "transformers", "accelerate", "lightning", "pytorch-lightning", "deepspeed", "numpy")
_MOST_CHANGES: Final = 10
_TREE: Final = {True: "with modified files", False: "no tracked file modified", None: "not checked for modified files"}


def describe_versions(changes: list[Versions]) -> list[str]:
    """Return the lines for the first record, and for what each later one changes."""
    if not changes:
        return ["versions: not recorded"]

    first = changes[0]
    lines = [f"versions at the start of attempt {first.attempt}", *_facts(first)]
    if first.packages is not None:
        main = [f"{name} {first.packages[name]}" for name in _MAIN_PACKAGES if name in first.packages]
        lines.append("  packages: " + ", ".join([*main, f"all {len(first.packages)} with --json"]))

    for before, now in pairwise(changes):
        lines.append(f"different at the start of attempt {now.attempt}")
        lines += [fact for fact in _facts(now) if fact not in _facts(before)]
        if changed := list_changed_packages(before, now):
            lines.append(f"  packages: {format_list(changed, _MOST_CHANGES)}")
    return lines


def _facts(record: Versions) -> list[str]:
    git = record.git
    commit = f"{git.commit} in {git.root}, {_TREE[git.modified]}" if git else "not recorded"
    python = f"{record.python} at {record.executable}" if record.python else "not recorded for this kind of command"
    return [f"  commit: {commit}", f"  python: {python}", f"  zrun: {record.release}"]
