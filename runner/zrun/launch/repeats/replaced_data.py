"""Keeps a repeated command from continuing a run whose data file has been replaced.

A scheduler's cancellation looks like a preemption. Whoever cancels a job to fix its data wants a new training, and
whoever has only extended the data may want the old one, so the user must say which.
"""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from zrun.client.stored import read_state
from zrun.core.errors import UsageError
from zrun.core.host.file_system import identify_container
from zrun.core.resume_point import SavedWork
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.core.strings.formatting import format_list
from zrun.formats.inputs import record as input_record
from zrun.formats.inputs.samples import find_paths, size_of, take_sample
from zrun.formats.inputs.summary import NamedFiles
from zrun.launch import finished_launches
from zrun.launch.choice.records import MOST_NAMED, RunChoice
from zrun.launch.repeats.saved_work import find_saved_work
from zrun.migrations.input_records import read_inputs
from zrun.spec.job import JobSpec

_MOST_FILES: Final = 32
"""A pattern of the shell may name thousands of shards, and the launch waits for each sample."""


def record(folder: RunFolder, spec: JobSpec) -> None:
    """Take the files as they are now."""
    samples: dict[str, str] = {}
    for key, path in _find_paths(spec).items():
        if len(samples) < _MOST_FILES and (sample := take_sample(path)):
            samples[key] = sample
    earlier = read_inputs(folder).named
    if samples or earlier.at_launch:
        fields = {"launch": earlier.launch + 1, "samples": samples, "container": identify_container()}
        with suppress(OSError):  # a full disk is reported by whatever needs it more
            input_record.append(folder.root, [input_record.outside_attempts(input_record.LAUNCHED, **fields)])


def check(choice: RunChoice, spec: JobSpec, *, must_resume: bool, written: Collection[Path] = ()) -> RunChoice:
    """Return the choice, with a warning if its run's data has changed. Raises UsageError if the user must decide.

    `must_resume` says that the user has asked for the resume, or that a scheduler has repeated the command. `written`
    has the files that the command has just written.
    """
    folder = choice.folder
    if folder is None or choice.needs_no_start:
        return choice
    named = read_inputs(folder).named
    files = _find_replaced(folder, spec, named, written)
    if not files or find_saved_work(folder) in (SavedWork.NONE, SavedWork.IN_LAUNCHES):
        return choice

    what = f"{format_list(files, MOST_NAMED)} changed since {folder.job} began to train on it"
    is_replacement_container = identify_container() not in ("", named.container)
    # `--allow-changed` asks for a resume too.
    if must_resume or is_replacement_container or {"code", "data"} & set(spec.allow_changed):
        warning = f"{what}, and the run continues with the new content; --fresh starts over"
        return replace(choice, warning=". ".join(filter(None, [choice.warning, warning])))
    raise UsageError(what, "pass --resume to continue that run with the new content, or --fresh to start over")


def _find_paths(spec: JobSpec) -> dict[str, Path]:
    return find_paths(spec.run[1:], Path(spec.workdir))


def _find_replaced(folder: RunFolder, spec: JobSpec, named: NamedFiles, written: Collection[Path]) -> list[str]:
    candidates = [
        path
        for key, path in _find_paths(spec).items()
        if key in named.at_launch and _is_replaced(folder, key, path, named)
    ]
    if not candidates:
        return []
    # `torch.save` writes in native code, so only the ledger knows of it.
    outputs = {path.resolve() for path in (*written, *map(Path, finished_launches.saved_files(folder)))}
    return [str(path) for path in candidates if path.resolve() not in outputs]


def _is_replaced(folder: RunFolder, key: str, path: Path, named: NamedFiles) -> bool:
    """Whether the file has other content than the job has found, and is not one that the job writes."""
    as_read = named.as_read.get(key)
    before = as_read or named.at_launch[key]
    if take_sample(path) in (before, None) or key in named.written:
        return False
    if as_read:
        return True

    # Native code may have read the file, as HDF5's does, or written it, as SQLite's does. Or it is a table of results,
    # to which other jobs append, and this one would at its end.
    try:
        has_ended = read_state(folder) in FINAL
        is_changed_since_end = has_ended and path.stat().st_mtime_ns > folder.verdict_file.stat().st_mtime_ns
    except OSError:
        return False
    return is_changed_since_end and take_sample(path, size_of(before)) != before
