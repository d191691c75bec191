"""Replaces the names of a Slurm allocation's nodes in a text with placeholders. It does no I/O.

A resubmitted job gets other nodes, but must be recognized as the same job. With the nodes `gpu[01-02]`, the argument
`gpu01:29500` therefore becomes `<node 0>:29500`, as does `gpu07:29500` with the nodes `gpu[07-08]`.
"""

import re
from typing import Final

_ENTRY: Final = re.compile(r"(?:[^,\[\]]|\[[^\]]*\])+")
"""The text up to a comma that is outside brackets. `gpu[01-03,17],big1` has two entries."""
_RANGES: Final = re.compile(r"\[(\d{1,6}(?:-\d{1,6})?(?:,\d{1,6}(?:-\d{1,6})?)*)\]")
"""A bracket with numbers and ranges, such as `[01-03,17]`."""


class Allocation:
    """The nodes of a list such as `gpu[01-03,17],big1`. Without Slurm, the list is empty."""

    def __init__(self, node_list: str) -> None:
        names = [name for entry in _ENTRY.findall(node_list) for name in _expand(entry)]
        # The placeholders are numbered, so that launches that differ only in the node they name remain different.
        self._masks = {name: f"<node {position}>" for position, name in enumerate(names)}
        if len(names) > 1:
            self._masks[node_list] = "<nodes>"
            self._masks[",".join(names)] = "<nodes>"

        # Match only whole names, so that `gpu1` is not found in `gpu10`, and try the whole list before its first name.
        longest_first = sorted(self._masks, key=len, reverse=True)
        self._pattern = re.compile(rf"(?<![a-zA-Z0-9])({'|'.join(map(re.escape, longest_first))})(?![a-zA-Z0-9])")

    def mask(self, text: str) -> str:
        if not self._masks:
            return text
        return self._pattern.sub(lambda name: self._masks[name[0]], text)


def _expand(entry: str) -> list[str]:
    """Return the names in an entry: `gpu[01-02,17]` gives gpu01, gpu02 and gpu17. It may have several brackets."""
    ranges = _RANGES.search(entry)
    if ranges is None:
        return [entry]

    prefix = entry[: ranges.start()]
    suffixes = _expand(entry[ranges.end() :])
    names = []
    for span in ranges[1].split(","):
        first, _, last = span.partition("-")
        for number in range(int(first), int(last or first) + 1):
            names += [f"{prefix}{number:0{len(first)}}{suffix}" for suffix in suffixes]
    return names
