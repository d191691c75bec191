"""Writes the records of a rank's steps to the run directory, and reads those of an earlier attempt."""

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final
from zlib import crc32

from zrun.core import env
from zrun.core.host.private_files import read_plain
from zrun.core.host.storage_thread import StorageThread
from zrun.core.lenient_json import parse_objects
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats.step_records import Part, StepRecord, StepWriter
from zrun.watch.rank.context import RankContext

_FILE_BYTES: Final = 1 << 17
_SERIES_FILE_BYTES: Final = 1 << 20


class StepRecorder:
    """Records the measurements of each step, such as its loss, so that a restart can compare the steps that it repeats.

    The values are numbers or one-element tensors. Those of a device are written once they have reached the host. Each
    rank has up to four kinds of file, of limited size:

        rank-0.CRC.saved    the steps after a checkpoint
        rank-0.CRC.recent   other steps, such as those after the frequent snapshots, which would displace the former
        rates-rank-0.CRC    the learning rates
        losses-rank-0.CRC   the losses around each save

    CRC is a checksum of the settings that rightly change a step, such as the number of ranks. So an attempt with other
    settings finds nothing to compare. With a `storage` thread, the training does not wait for a run directory that has
    stalled.
    """

    def __init__(self, rank: RankContext, storage: StorageThread | None = None) -> None:
        from zrun.watch.rank.reports import Reports  # it imports torch

        self.listener: Callable[[StepRecord], object] | None = None
        """Is called with each record that is written."""
        settings = rank.settings
        step_settings = ascii((rank.world_size, sorted(settings.quarantined), sorted(settings.allow_changed)))
        self._name = f"rank-{rank.rank}.{crc32(step_settings.encode()):08x}"
        self._run = RunFolder(Path(folder)) if (folder := env.get(env.RUN_DIR)) else None
        self._attempt = rank.attempt
        self._writers: dict[str, StepWriter] = {}
        self._storage = storage
        self._pid = os.getpid()
        self._reports = Reports(self._deliver)
        """Copies values from the device without waiting, and calls `_deliver` once they are on the host."""

    def add(self, step: int, parts: Mapping[Part, Mapping[str, Any]], *, after_checkpoint: bool = False) -> None:
        """Record measurements such as {Part.LOSSES: {"loss": tensor}}."""
        # `Reports` takes one flat dict. `_deliver` takes the kind of file out of it, and rebuilds the parts.
        values = {f"{part}/{name}": value for part, named in parts.items() for name, value in named.items()}
        self._reports.add(step, values | {"file": "saved" if after_checkpoint else "recent"})
        self.flush(wait=False)

    def flush(self, *, wait: bool) -> bool:
        """Write what has reached the host, or `wait` for all of it. Return whether nothing is left."""
        with suppress(RuntimeError):  # a sticky device error, which the script's next device call raises too
            self._reports.flush(wait=wait)
        return not self._reports.is_pending

    def _deliver(self, step: int, values: dict[str, Any]) -> None:
        file = values.pop("file")
        record = StepRecord(step)
        for key, value in values.items():
            part, _, name = key.partition("/")
            record.parts.setdefault(Part(part), {})[name] = value
        self._append(f"{self._name}.{file}", record.to_line(), _FILE_BYTES)
        if self.listener is not None:
            self.listener(record)

    def add_rates(self, line: Mapping[str, Any]) -> None:
        """Append a line to the record of `LearningRates`."""
        self._append(f"rates-{self._name}", line, _SERIES_FILE_BYTES)

    def add_losses(self, line: Mapping[str, Any]) -> None:
        """Append a line to the record of `HighLosses`."""
        self._append(f"losses-{self._name}", line, _SERIES_FILE_BYTES)

    def _append(self, name: str, line: Mapping[str, Any], limit: int) -> None:
        if self._run is None:
            return
        if name not in self._writers:
            self._writers[name] = StepWriter(self._run.step_records(self._attempt) / name, limit)

        with suppress(OSError):  # as on a full disk; a restart then cannot compare this step
            if self._storage is None or os.getpid() != self._pid:  # a forked child lacks the thread
                self._writers[name].write(line)
            else:
                self._storage.post(partial(self._writers[name].write, line))

    def read(self, attempt: int, after: int) -> dict[int, StepRecord]:
        """Return this rank's records of the steps `after` a given one, as far as this node sees them."""
        records: dict[int, StepRecord] = {}
        for line in self._read_lines(attempt, f"{self._name}.*"):
            if line["step"] > after:
                records.setdefault(line["step"], StepRecord(line["step"])).add(line["parts"])
        return records

    def read_rates(self, attempt: int) -> list[dict[str, Any]]:
        return self._read_lines(attempt, f"rates-{self._name}*")

    def read_losses(self, attempt: int) -> list[dict[str, Any]]:
        return self._read_lines(attempt, f"losses-{self._name}*")

    def _read_lines(self, attempt: int, pattern: str) -> list[dict[str, Any]]:
        if self._run is None:
            return []
        lines: list[dict[str, Any]] = []
        for path in reads.glob(self._run.step_records(attempt), pattern):
            with suppress(OSError):
                lines.extend(parse_objects(read_plain(path).splitlines()))
        return lines

    def close(self) -> None:
        if self._storage is not None:
            self._storage.finish()
            self._storage.close()
            self._storage = None
        for writer in self._writers.values():
            writer.close()
