"""The record of which samples a rank read in each batch of the script's own DataLoader.

A rank appends JSON lines to numbered segments in its spool directory, and the agent copies them to the run directory.
Only the newest segments are kept. A line has `batch`, an id, and any of these:

    samples   the batch's indices in the dataset
    stream    in their place: the batch's number in its pass over a stream, and a digest of its content or null
    parts     the ids of the earlier lines that together form this batch
    step      the step that used the batch
    pass      with `step`: the number of the loader's pass in this process, the dataset's length and the world size

A line such as {"step":41,"was":1} has no batch. It moves the batches of step 1 to step 41, once zrun has learned that
the script has resumed. The line {"step":41,"withdrawn":true} says that the step's batches so far were an evaluation's.

A step that accumulates gradients over the batches A and B, with the ids shortened, leaves lines like these:

    {"batch":"A","samples":[4,9]}
    {"batch":"A","step":7}
    {"batch":"B","samples":[1,5]}
    {"batch":"AB","step":7,"parts":["A","B"]}

RecordWriter writes the lines. RankRecord reads them, for `zrun batches` and to check the data after a resume.
"""

import json
import os
import re
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from zrun.core.host.private_files import KeptFile, open_append, read_plain
from zrun.core.host.storage_thread import StorageThread
from zrun.core.storage import reads

SEGMENT_BYTES: Final = 1 << 20
KEPT_SEGMENTS: Final = 3
_COMPACT: Final = (",", ":")
_SEGMENT_NAME: Final = re.compile(r"rank-(\d+)\.(\d+)\.batches")


class StreamBatch(NamedTuple):
    number: int
    """Its position in the loader's pass, from 1."""
    digest: int | None
    """A digest of a part of the batch's content, or None if the content was not read."""


def describe_stream_batches(numbers: list[int]) -> str:
    noun = "batch" if len(numbers) == 1 else "batches"
    return f"{noun} {', '.join(map(str, numbers))} of the stream"


def segment_path(folder: Path, rank: int, number: int) -> Path:
    return folder / f"rank-{rank}.{number}.batches"


def list_segments(folder: Path) -> list[tuple[int, int]]:
    """Return the rank and number of each segment, in order. A missing folder has none."""
    try:
        names = [] if reads.is_link(folder) else [entry.name for entry in folder.iterdir()]
    except OSError:
        return []
    return sorted((int(match[1]), int(match[2])) for name in names if (match := _SEGMENT_NAME.fullmatch(name)))


class RecordWriter:
    """Appends to one rank's record.

    Each line is one write(2), so that the batch of a killed rank is on record. A full disk only loses lines. If the
    folder `may_stall`, a storage thread writes the lines, and the training does not wait for the stall's end.
    """

    def __init__(self, folder: Path, rank: int, *, may_stall: bool = False) -> None:
        self._folder = folder
        self._rank = rank
        self._segment = self._written_bytes = 0
        self._file = KeptFile()
        """The open segment. A KeptFile notices if the script has closed its descriptor, and it is then opened again."""
        self._may_stall = may_stall
        self._storage: StorageThread | None = None

    def write(
        self,
        batch: str,
        *,
        samples: str = "",
        stream: StreamBatch | None = None,
        parts: tuple[str, ...] = (),
        step: int = 0,
        of: str = "",
    ) -> None:
        """Append a line about the batch with this id. The module's docstring explains the keys.

        `of` is stored as `pass`. It and `samples` are lists that the caller has already encoded as JSON.
        """
        # This runs twice for each batch. `json.dumps` would encode the samples again, at 0.1 ms for a thousand.
        line = f'{{"batch":"{batch}"'
        if step:
            line += f',"step":{step}'
        if parts:
            line += f',"parts":{json.dumps(parts)}'
        if samples:
            line += f',"samples":{samples}'
        if stream:
            line += f',"stream":{json.dumps(stream)}'
        if of:
            line += f',"pass":{of}'
        self._append(line + "}")

    def renumber(self, was: int, step: int) -> None:
        """Record that the batches filed under the step `was` belong to `step`."""
        if self._written_bytes:  # an empty record has nothing to renumber
            self._append(json.dumps({"step": step, "was": was}, separators=_COMPACT))

    def withdraw(self, step: int) -> None:
        """Record that the batches filed under `step` so far do not belong to it."""
        self._append(json.dumps({"step": step, "withdrawn": True}, separators=_COMPACT))

    def read(self) -> "RankRecord":
        """Return what has been written so far, or an empty record while the storage is stalled."""
        if self._storage is None:
            return RankRecord.read(self._folder, self._rank)
        with suppress(OSError):
            return self._storage.call(partial(RankRecord.read, self._folder, self._rank))
        return RankRecord([])

    def _append(self, line: str) -> None:
        if not self._may_stall:
            self._write_line(line)
            return
        if self._storage is None:
            self._storage = StorageThread()
        with suppress(OSError):
            self._storage.post(partial(self._write_line, line))

    def _write_line(self, line: str) -> None:
        """Start a new segment first if the current one is full."""
        with suppress(OSError):
            if self._written_bytes >= SEGMENT_BYTES:
                self._file.close()
                self._segment += 1
                self._written_bytes = 0
                segment_path(self._folder, self._rank, self._segment - KEPT_SEGMENTS).unlink(missing_ok=True)
            if not self._file.is_open():
                self._file = KeptFile(open_append(segment_path(self._folder, self._rank, self._segment)))
            self._written_bytes += os.write(self._file.descriptor, f"{line}\n".encode())

    def close(self) -> None:
        if self._storage is not None:
            self._storage.finish()
            self._storage.close()
            self._storage = None
        self._file.close()


class RankRecord:
    """What one rank has recorded in one attempt. Damaged lines are ignored."""

    def __init__(self, segments: list[Path]) -> None:
        self._contents: dict[str, dict[str, Any]] = {}
        """For each batch's id, a dict with one key: `parts`, `samples` or `stream`."""
        self.steps: dict[int, list[str]] = {}
        """The ids of each step's batches. In the module's example, this is {7: ["AB"]}, because A is part of AB."""
        self.loader_pass_by_step: dict[int, list[int]] = {}
        """The `pass` of each step: [number of the pass, length of the dataset, world size], or [] if unknown."""
        for path in segments:
            with suppress(OSError):  # deleted in the meantime
                for text in read_plain(path).splitlines():
                    with suppress(ValueError, KeyError, TypeError, RecursionError):
                        self._add(json.loads(text))

    @classmethod
    def read(cls, folder: Path, rank: int) -> "RankRecord":
        return cls([segment_path(folder, rank, number) for owner, number in list_segments(folder) if owner == rank])

    def _add(self, line: dict[str, Any]) -> None:
        if "withdrawn" in line:
            del self.steps[line["step"]], self.loader_pass_by_step[line["step"]]
            return
        if "was" in line:
            self.steps[int(line["step"])] = self.steps.pop(line["was"])
            self.loader_pass_by_step[line["step"]] = self.loader_pass_by_step.pop(line["was"])
            return

        batch = str(line["batch"])
        parts = [*map(str, line["parts"])] if "parts" in line else []
        if parts:
            self._contents[batch] = {"parts": parts}
        elif isinstance(line.get("samples"), list):
            self._contents[batch] = {"samples": line["samples"]}
        elif "stream" in line:
            number, digest = line["stream"]
            self._contents[batch] = {"stream": [StreamBatch(int(number), digest)]}

        if isinstance(step := line.get("step"), int):
            step_batches = self.steps.setdefault(step, [])
            # A batch that extends the step's previous one takes its place, as AB does for A in the module's example.
            if parts and step_batches[-1:] == parts[:1]:
                step_batches.pop()
            step_batches.append(batch)
            self.loader_pass_by_step[step] = line.get("pass", [])

    def used_in(self, step: int) -> list[str]:
        """Return a step's samples as text, because they need not be hashable."""
        return [str(sample) for batch in self.steps.get(step, ()) for sample in self.samples(batch) or ()]

    def content_of(self, step: int) -> list[str]:
        """Return the digests of a step's batches from streams."""
        parts = (part for batch in self.steps.get(step, ()) for part in self.stream_batches(batch))
        return [str(part.digest) for part in parts if part.digest is not None]

    def samples(self, batch: str) -> list[Any] | None:
        """Return the batch's indices, or None unless all of it is on record. A stream's batch gives an empty list."""
        return self._collect(batch, "samples")

    def stream_batches(self, batch: str) -> list[StreamBatch]:
        """Return the parts of the batch that come from a stream."""
        return self._collect(batch, "stream") or []

    def _collect(self, batch: str, key: str) -> list[Any] | None:
        """Gather the lists under `key` from a batch and its parts, in order. Return None if a part is missing."""
        entries: list[Any] = []
        unvisited = [batch]
        # The loop is bounded because a damaged record may have a cycle. Any generous limit would do.
        for _ in range(SEGMENT_BYTES):
            if not unvisited:
                return entries
            if (content := self._contents.get(unvisited.pop())) is None:
                break
            entries += content.get(key, ())
            unvisited += reversed(content.get("parts", ()))
        return None

    def steps_of(self, batch: str) -> list[int]:
        """Return the steps that used the batch, alone or as a part."""
        containing = {batch}
        for other_batch, content in self._contents.items():  # a part precedes the line that names it
            if not containing.isdisjoint(content.get("parts", ())):
                containing.add(other_batch)
        return [step for step, step_batches in self.steps.items() if not containing.isdisjoint(step_batches)]


def may_have(segments: list[Path], step: int | None, batch: str | None) -> bool:
    """Whether a record may have this batch, or else this step. That is far cheaper to find out than parsing it."""
    if batch is None and step is None:
        return True
    pattern = re.compile(rf'"step":\s*{step}\b' if batch is None else re.escape(batch))
    for path in segments:
        with suppress(OSError):  # deleted in the meantime
            if pattern.search(read_plain(path)):
                return True
    return False


def may_be_same_samples(before: list[str], now: list[str]) -> bool:
    """Return whether a step that follows a resume may have used the samples that it had `before`.

    The record `now` may have more than the step has trained on. It begins with any batches that the script has read and
    skipped, and ends with any that a prefetcher has read ahead. So [3, 4] before agrees with [1, 2, 3, 4, 5, 6] now.

    Only the last three steps' worth of `now` is searched. Conversely, `before` may be the one with further batches.
    The same samples in another order agree too.
    """
    # As text with spaces around each sample, `in` tests whether one list is a contiguous part of the other.
    earlier = f" {' '.join(before)} "
    tail = f" {' '.join(now[-3 * len(before) :])} "
    return earlier in tail or tail in earlier or set(before) == set(now)
