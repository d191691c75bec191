"""Reduces the input record to what a launch needs in order to recognize a run.

A *source* is a module or a settings file that defines the training: rank 0 has imported it, or has read it before its
first step. A launch compares the sources, except those of the *results*, which the job has written itself.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from operator import itemgetter
from pathlib import Path

from zrun.core.storage import reads
from zrun.formats.inputs import record
from zrun.formats.inputs.record import Entry
from zrun.formats.inputs.versions import digest_of


@dataclass(slots=True)
class NamedFiles:
    """The files that the command names, by their keys (samples.py)."""

    launch: int = 0
    """The number of the latest launch that has sampled any."""
    container: str = ""
    at_launch: dict[str, str] = field(default_factory=dict)
    as_read: dict[str, str | None] = field(default_factory=dict)
    """The samples from when a rank first opened the files after that launch."""
    written: set[str] = field(default_factory=set)
    """Those that the job writes, or of which each node has its own."""


@dataclass(slots=True)
class InputSummary:
    sources: dict[str, str] = field(default_factory=dict)
    """Their digests by path, as the latest attempt has found them."""
    results: set[str] = field(default_factory=set)
    output: str = ""
    """The output folder of Trainer or Lightning; "" for any other script."""
    named: NamedFiles = field(default_factory=NamedFiles)
    entries: list[Entry] = field(default_factory=list, compare=False, repr=False)

    @property
    def paths(self) -> list[str]:
        """The sources and the output folder."""
        return [*self.sources, self.output] if self.output else [*self.sources]

    @property
    def unwritten_sources(self) -> dict[str, str]:
        return {file: digest for file, digest in self.sources.items() if file not in self.results}


def summarize(entries: Iterable[Entry]) -> InputSummary:
    """Take entries in the order of `record.read_all`."""
    summary = InputSummary(entries=list(entries))
    of_named_files = []
    for entry in summary.entries:
        if entry["event"] in (record.LAUNCHED, record.SAMPLED, record.OVERWRITTEN):
            of_named_files.append(entry)
        elif entry["event"] == record.RESULT:
            summary.results.add(entry["file"])
        elif entry["event"] == record.DATA:
            summary.sources = {file: digest for file, digest in summary.sources.items() if file not in entry["files"]}
        elif record.is_of_rank_0(entry):
            _add_of_rank_0(summary, entry)
    summary.named = _summarize_named_files(of_named_files)
    return summary


def _add_of_rank_0(summary: InputSummary, entry: Entry) -> None:
    if entry["event"] == record.READ and entry["is_source"]:
        summary.sources[entry["file"]] = entry["digest"]
    elif entry["event"] == record.OUTPUT:
        summary.output = entry["folder"]
    elif entry["event"] == record.HASHED:
        digests = summary.sources | entry["digests"]
        summary.sources = {file: digest for file, digest in digests.items() if digest is not None}
        summary.output = ""


def _summarize_named_files(entries: list[Entry]) -> NamedFiles:
    launches = [entry for entry in entries if entry["event"] == record.LAUNCHED]
    if not launches:
        return NamedFiles()
    latest = max(reversed(launches), key=itemgetter("launch"))
    named = NamedFiles(latest["launch"], latest["container"], latest["samples"])
    named.written = {entry["key"] for entry in entries if entry["event"] == record.OVERWRITTEN}
    readings = [entry for entry in entries if entry["event"] == record.SAMPLED and entry["launch"] == named.launch]
    for entry in sorted(readings, key=itemgetter("at")):
        if named.as_read.setdefault(entry["key"], entry["sample"]) != entry["sample"]:
            named.written.add(entry["key"])
    return named


def hash_changed(digests: dict[str, str]) -> dict[str, str | None]:
    """Return the present digest of each file that has another one now, or None if it cannot be read."""
    changed = {}
    for file, recorded in digests.items():
        present = None
        with suppress(OSError):
            if reads.is_file(Path(file)):
                present = digest_of(Path(file).read_bytes())
        if present != recorded:
            changed[file] = present
    return changed
