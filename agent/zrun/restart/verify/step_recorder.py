"""Writes the records of a rank's steps to the run directory, and reads those of an earlier attempt."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from zlib import crc32

from zrun.core import env
from zrun.core.host.private_files import read_plain
from zrun.core.lenient_json import parse_objects
from zrun.core.run_dir import RunFolder
from zrun.formats.step_records import Part, StepRecord, StepWriter
from zrun.watch.rank.context import RankContext

_FILE_BYTES: Final = 1 << 17


class StepRecorder:
    """Takes numbers and one-element tensors. Those of a device are written once they have reached the host.

    The steps after a checkpoint have a file of their own, or those after the frequent snapshots would displace them.
    The files' names have a checksum of whatever legitimately changes a step, so such steps are never compared.
    """

    def __init__(self, rank: RankContext) -> None:
        from zrun.watch.rank.reports import Reports  # it imports torch

        self.listener: Callable[[StepRecord], object] | None = None
        """Gets what is written."""
        settings = rank.settings
        context = ascii((rank.world_size, sorted(settings.quarantined), sorted(settings.allow_changed)))
        self._name = f"rank-{rank.rank}.{crc32(context.encode()):08x}"
        self._run = RunFolder(Path(folder)) if (folder := env.get(env.RUN_DIR)) else None
        self._attempt = rank.attempt
        self._writers: dict[str, StepWriter] = {}
        self._reports = Reports(self._deliver)

    def add(self, step: int, parts: Mapping[Part, Mapping[str, Any]], *, after_checkpoint: bool = False) -> None:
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
        if self._run is not None:
            if file not in self._writers:
                path = self._run.step_records(self._attempt) / f"{self._name}.{file}"
                self._writers[file] = StepWriter(path, _FILE_BYTES)
            with suppress(OSError):  # a resume is then checked less
                self._writers[file].write(record.to_line())
        if self.listener is not None:
            self.listener(record)

    def read(self, attempt: int, after: int) -> dict[int, StepRecord]:
        """Return this rank's records of the steps `after` a given one, as far as this node sees them."""
        records: dict[int, StepRecord] = {}
        for path in self._run.step_records(attempt).glob(f"{self._name}.*") if self._run is not None else ():
            with suppress(OSError):
                for line in parse_objects(read_plain(path).splitlines()):
                    if line["step"] > after:
                        records.setdefault(line["step"], StepRecord(line["step"])).add(line["parts"])
        return records

    def rates_file(self, attempt: int) -> Path | None:
        """Return where `LearningRates` keeps its record of an attempt."""
        return None if self._run is None else self._run.step_records(attempt) / f"rates-{self._name}"

    def close(self) -> None:
        for writer in self._writers.values():
            writer.close()
