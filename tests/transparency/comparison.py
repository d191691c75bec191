"""Collects the facts of both sides, and finds the differences that no row of differences.py allows."""

import difflib
import hashlib
import json
import re
import stat
from fnmatch import fnmatchcase
from typing import NamedTuple

WEIGHTS = (".pt", ".safetensors", ".distcp")
_DIFFERENT_IN_ANY_TWO_RUNS = {
    rb"\d{4}-\d\d-\d\d[ /]\d\d[:-]\d\d[:-]\d\d(,\d{3})?": b"<time>",
    rb"(?<=^logs/)[^/]+": b"<run>",  # below torchrun's --log-dir
    rb"/tmp\.\w{10}\b": b"/<mktemp>",
    rb"'/mp-\w{8}'": b"<semaphore>",  # in Python's warning of one that a script has leaked
}


class Fact(NamedTuple):
    """The name of something that is compared, such as `variable RANK`. Its value is None on a side that lacks it."""

    subject: str
    process: str = ""
    """The name under which a process has recorded it, with the number of a later start."""


def _mask(side, data):
    data = data.replace(bytes(side.root), b"<root>")
    for pattern, mask in _DIFFERENT_IN_ANY_TWO_RUNS.items():
        data = re.sub(pattern, mask, data)
    return data


def _outside_facts(side, random_files):
    facts = {"status": side.process.returncode, "screen": _mask(side, side.screen)}
    facts |= {name: _mask(side, side.stream(name)) for name in ("stdout", "stderr")}
    for path in sorted(side.folder.rglob("*")):
        name = _mask(side, bytes(path.relative_to(side.folder))).decode()
        if name.startswith(("runs/", "__pycache__/")):
            continue
        facts[f"mode {name}"] = stat.filemode(path.lstat().st_mode)
        if name.endswith(WEIGHTS):
            facts[f"weights {name}"] = hashlib.sha256(path.read_bytes()).hexdigest()
        elif path.is_file() and name not in random_files:
            facts[f"file {name}"] = _mask(side, path.read_bytes())
    return {Fact(subject): value for subject, value in facts.items()}


def starts_of(side):
    """Return what each start of each process has recorded."""
    return {
        folder.name: [json.loads(_mask(side, file.read_bytes())) for file in sorted(folder.iterdir())]
        for folder in (side.root / "facts").iterdir()
    }


def collect(bare, zrun, random_files=()):
    """Return each fact with its two values. A process that zrun starts again is compared with its last bare start."""
    sides = [_outside_facts(side, random_files) for side in (bare, zrun)]
    starts = [starts_of(side) for side in (bare, zrun)]
    for name in starts[0].keys() | starts[1].keys():
        records = [of_side.get(name, []) for of_side in starts]
        for facts, own in zip(sides, records, strict=True):
            facts[Fact("starts", name)] = len(own)
            for number in range(len(records[1]) if all(records) else 0):
                process = f"{name}, start {number + 1}" if number else name
                record = own[min(number, len(own) - 1)]
                facts |= {Fact(subject, process): value for subject, value in record.items()}
    return {fact: (sides[0].get(fact), sides[1].get(fact)) for fact in sorted(sides[0].keys() | sides[1].keys())}


def _in_order(value):
    return sorted(value.split(b"\n")) if isinstance(value, bytes) else value


def compare(facts, rows, unordered=()):
    """Return the facts that differ although `rows` were applied, and the rows that have had an effect.

    Several processes write the subjects in `unordered`, so their lines may come in any order. No row applies to weights.
    """
    remaining, used = {}, set()
    for fact, values in facts.items():
        if values[0] == values[1]:
            continue
        pair = values
        is_weights = fact.subject.startswith("weights ")
        for row in () if is_weights else rows:
            if (allowed := row.apply(fact.subject, *pair)) != pair:
                used.add(row)
                pair = allowed
        if any(fnmatchcase(fact.subject, pattern) for pattern in unordered):
            pair = tuple(map(_in_order, pair))
        if pair[0] != pair[1]:
            remaining[fact] = pair
    return remaining, used


def _lines(value):
    lines = value.splitlines(keepends=True) if isinstance(value, bytes) else value
    return [repr(line)[:300] for line in (lines if isinstance(lines, list) else [lines])]


def describe(remaining):
    """Return the differences as text, with `-` for the bare side and `+` for zrun's."""
    text = []
    for fact, (bare, zrun) in remaining.items():
        text.append(f"{fact.subject} of {fact.process}:" if fact.process else f"{fact.subject}:")
        changes = list(difflib.unified_diff(_lines(bare), _lines(zrun), n=0))[2:]
        text += [f"    {line}" for line in changes[:40] if not line.startswith("@@")]
    return "\n".join(text)
