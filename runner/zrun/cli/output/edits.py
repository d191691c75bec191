"""Lists the inputs that have changed during a run, with a diff of those whose text zrun has kept."""

import difflib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.run_dir import RunFolder
from zrun.formats.inputs import contents, record
from zrun.formats.inputs.comparison import find_changes_of_first_node
from zrun.formats.inputs.record import Entry
from zrun.migrations.input_records import read_inputs

_MOST_BYTES: Final = 1 << 20


def describe_edits(folder: RunFolder) -> Iterator[str]:
    """Yield the lines for the changes with which each attempt has begun, and for those since."""
    entries = read_inputs(folder).entries
    kept = contents.KeptContents(folder.root)
    readings: dict[str, list[Entry]] = {}
    taken: dict[int, set[str]] = {}
    for entry in entries:
        if entry["event"] == record.READ:
            readings.setdefault(entry["file"], []).append(entry)
        elif entry["event"] == record.STARTED and entry["edited"]:
            taken.setdefault(entry["attempt"], set()).update(entry["edited"])

    def first_text(of_file: list[Entry]) -> bytes | None:
        return kept.find(of_file[0]["node"], of_file[0]["digest"]) if of_file else None

    for attempt, files in taken.items():
        yield f"\nfiles edited or deleted before attempt {attempt}"
        for file in sorted(files):
            before = [entry for entry in reversed(readings.get(file, [])) if entry["attempt"] < attempt]
            after = [entry for entry in readings.get(file, []) if entry["attempt"] >= attempt]
            yield from _describe_file(file, first_text(before), first_text(after))

    if changed := find_changes_of_first_node(folder.root, entries, has_late=True).files:
        yield "\nfiles edited or deleted since the job read them"
    for file in changed:
        yield from _describe_file(file, first_text(readings[file][::-1]), _read_unless_secret(file))


def _read_unless_secret(file: str) -> bytes | None:
    with suppress(OSError):
        if Path(file).stat().st_size <= _MOST_BYTES:
            content = Path(file).read_bytes()
            return None if contents.may_have_credential(file, content) else content
    return None


def _describe_file(file: str, before: bytes | None, after: bytes | None) -> Iterator[str]:
    yield f"  {file}"
    if before is not None and after is not None:
        old_lines, new_lines = (content.decode(errors="replace").splitlines() for content in (before, after))
        _, _, *lines = [*difflib.unified_diff(old_lines, new_lines, lineterm="", n=1)] or ["", ""]  # skip the header
        yield from (f"    {line}" for line in lines)
