"""Reads a run's input record, together with the files in RUN/audit that held a part of it up to release 0.11.0.

    sources-0.json           rank 0's sources with their digests, and its output folder with the word "output"
    result-CRC               the path of a result, whose CRC-32 is in the name. Up to 0.4.0 the file is empty.
    named-files/launch.json  the `samples` of the named files by their keys, and the `container`
    named-files/KEY.read     the `sample` of such a file when a rank first opened it for reading
    named-files/KEY.written  a rank has written it

The ranks know only today's format, so the launch that continues such a run adds the converted entries to its record.
"""

import functools
import json
import os
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Any

from zrun.core.host.private_files import read_plain
from zrun.core.host.procfs import list_or_empty, read_or_empty
from zrun.core.release import without_stamp
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats.inputs import record
from zrun.formats.inputs.record import Entry
from zrun.formats.inputs.summary import InputSummary, summarize


def read_inputs(folder: RunFolder) -> InputSummary:
    """Return what the run has read and written. What is missing or damaged is left out."""
    entries = []
    with suppress(OSError):
        entries = _read_record(folder.root, tuple(map(_identify, record.list_folders(folder.root))))
    return summarize([*_convert(folder, entries), *entries])


@functools.lru_cache(maxsize=4)
def _read_record(run_dir: Path, _state: tuple[object, ...]) -> list[Entry]:
    """A launch asks about one run several times. The `_state` of the files is a part of the cache's key."""
    return record.read_all(run_dir, for_launch=True)


def _identify(folder: Path) -> object:
    with suppress(*reads.ABSENT):
        status = (folder / record.NAME).stat()
        return status.st_ino, status.st_size, status.st_mtime_ns
    return None


def store_converted(folder: RunFolder) -> None:
    """Call before the run continues."""
    with suppress(OSError):  # a full disk is reported by whatever needs it more
        if entries := _convert(folder, record.read_from(folder.root, 0)[0]):
            record.append(folder.root, entries)


def _convert(folder: RunFolder, stored: list[Entry]) -> list[Entry]:
    if any(entry["event"] == record.CONVERTED for entry in stored):
        return []
    entries = [*_convert_sources(folder.resume_audit_dir), *_convert_named(folder.resume_audit_dir / "named-files")]
    return [*entries, record.outside_attempts(record.CONVERTED)] if entries else []


def _convert_sources(audit_dir: Path) -> list[Entry]:
    recorded = _read(audit_dir / "sources-0.json")
    digests = {file: digest for file, digest in recorded.items() if digest != "output"}
    flags = {flag.name for flag in list_or_empty(audit_dir) if flag.name.startswith("result-")}
    results = {read_or_empty(audit_dir / flag) for flag in flags} - {""}
    results.update(file for file in digests if f"result-{zlib.crc32(os.fsencode(file)):08x}" in flags)
    entries = [record.outside_attempts(record.HASHED, rank=0, digests=digests)] if digests else []
    entries += [record.outside_attempts(record.OUTPUT, rank=0, folder=path) for path in recorded.keys() - digests]
    return entries + [record.outside_attempts(record.RESULT, file=file) for file in sorted(results)]


def _convert_named(named_dir: Path) -> list[Entry]:
    if not (launch := _read(named_dir / "launch.json")):
        return []
    samples = launch.get("samples", {})
    entries = [record.outside_attempts(record.LAUNCHED, launch=0, samples=samples, container=launch.get("container"))]
    for file in sorted(list_or_empty(named_dir)):
        if file.suffix == ".written":
            entries.append(record.outside_attempts(record.OVERWRITTEN, key=file.stem))
        elif file.suffix == ".read" and (sample := _read(file).get("sample")):
            entries.append(record.outside_attempts(record.SAMPLED, launch=0, key=file.stem, sample=sample, at=0))
    return entries


def _read(path: Path) -> dict[str, Any]:
    try:
        return without_stamp(dict(json.loads(read_plain(path))))
    except (OSError, ValueError, TypeError):
        return {}
