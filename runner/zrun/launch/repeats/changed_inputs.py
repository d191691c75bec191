"""Keeps a repeated launch from continuing a run whose inputs have changed, unless the user asks for that.

A scheduler's cancellation looks like a preemption. Whoever cancels a job to fix its code or data wants a new training,
and whoever has only added to them may want the old one, so the user must say which.
"""

import math
import os
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from itertools import takewhile
from pathlib import Path
from typing import Final

from zrun.client import slurm_record
from zrun.client.stored import read_state
from zrun.core import env
from zrun.core.errors import UsageError
from zrun.core.host import procfs
from zrun.core.host.file_system import identify_container
from zrun.core.resume_point import SavedWork
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.core.strings.text import map_leaves
from zrun.formats.inputs import record as input_record
from zrun.formats.inputs.comparison import InputChanges, find_changes_of_first_node, is_just_written
from zrun.formats.inputs.samples import find_paths, size_of, take_sample
from zrun.formats.inputs.summary import NamedFiles
from zrun.launch import finished_launches, moved_runs
from zrun.launch.choice.records import RunChoice
from zrun.launch.repeats import originals
from zrun.launch.repeats.saved_work import find_saved_work
from zrun.launch.supervisor import slurm_job
from zrun.migrations.input_records import read_inputs
from zrun.spec.job import JobSpec

_MOST_FILES: Final = 32
"""A pattern of the shell may name thousands of shards, and the launch waits for each sample."""


def record(folder: RunFolder, spec: JobSpec, began: float) -> None:
    """Take the named files as they are now. The command was given at `began`."""
    samples: dict[str, str] = {}
    for key, path in _find_paths(folder, spec).items():
        if len(samples) < _MOST_FILES and (sample := take_sample(path)):
            samples[key] = sample
    earlier = read_inputs(folder).named
    fields = {"launch": earlier.launch + 1, "samples": samples, "container": identify_container()}
    began_at = _include_batch_script(began)
    # A node of Slurm may itself be a container, which is older than the job.
    if earlier.container and fields["container"] not in ("", earlier.container) and slurm_job.from_env() is None:
        began_at = min(began_at, _find_outermost_start(_is_in_this_container))  # its entry point is like a batch script
    entry = input_record.outside_attempts(input_record.LAUNCHED, began_at=began_at, **fields)
    with suppress(OSError):  # a full disk is reported by whatever needs it more
        input_record.append(folder.root, [entry])


def _include_batch_script(began: float) -> float:
    """Return when the command's batch script began, if it has one. In an interactive allocation, people edit files."""
    if env.get("ENVIRONMENT") != "BATCH":
        return began
    if (allocation_start := env.get("SLURM_JOB_START_TIME")).isdecimal():  # since Slurm 23.02
        return min(began, int(allocation_start))
    # A task of srun does not descend from the batch script.
    if env.get("SLURM_STEP_ID") and (used_s := slurm_job.seconds_used()) is not None:
        return min(began, time.time() - used_s - 1)  # Slurm counts whole seconds
    return min(began, _find_outermost_start(_is_in_this_batch_job))


def _find_outermost_start(belongs: Callable[[int], bool]) -> float:
    """Return when the last ancestor of this process that `belongs` began, or infinity if not even its parent does."""
    starts = filter(None, map(procfs.read_start_time, takewhile(belongs, procfs.ancestors(os.getpid()))))
    return min(map(procfs.unix_start, starts), default=math.inf)


def _is_in_this_batch_job(pid: int) -> bool:
    variables = procfs.environ(pid)
    names = ("ENVIRONMENT", "SLURM_JOB_ID", "SLURM_RESTART_COUNT")
    return all(variables.get(name.encode(), b"") == os.fsencode(env.get(name)) for name in names)


def _is_in_this_container(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/ns/mnt").samefile("/proc/self/ns/mnt")
    except OSError:  # another user's process
        return False


def check(
    choice: RunChoice, spec: JobSpec, began: float, *, is_asked: bool, is_by_slurm: bool, written: Collection[Path] = ()
) -> RunChoice:
    """Return the choice to continue a run whose inputs may have changed. Raises UsageError if the user must decide.

    Nobody can answer after a requeue or in a new container, so the ranks decide then. `is_asked` says that the user has
    asked for the resume. `written` has the named files that the command has just written.
    """
    folder = choice.folder
    if folder is None or choice.needs_no_start:
        return choice
    inputs = read_inputs(folder)
    if (is_by_slurm or is_new_container(folder)) and not is_asked:
        choice = replace(choice, is_requeue=True)
    if find_saved_work(folder) in (SavedWork.NONE, SavedWork.IN_LAUNCHES):
        return choice

    # The ranks list the changes of the files that they have read, but not of those that only native code opens.
    named = _find_paths(folder, spec)
    entries = moved_runs.translate(folder, inputs.entries)
    # This launch renews the run's copy of its code, unless a scheduler repeats it, or a command above it has done so.
    if not (choice.is_requeue or choice.is_submitted or is_by_slurm or spec.code_copy):
        paths = [*map(str, named.values()), *(entry["file"] for entry in entries if "file" in entry)]
        in_place_of = originals.find_edited(folder, paths)
        named = {key: Path(in_place_of.get(str(path), path)) for key, path in named.items()}
        entries = map_leaves(entries, str, lambda text: in_place_of.get(text, text)) if in_place_of else entries
    replaced = _find_replaced(folder, named, inputs.named, written)
    when = f"since {folder.job} began to train"

    def find_edited() -> list[str]:
        edited = find_changes_of_first_node(folder.root, entries, has_late=False).edited
        command_start = _include_batch_script(began)
        return [file for file in edited if not is_just_written(file, command_start)]

    if choice.is_submitted and not choice.is_requeue and _has_changed_in_queue(folder, find_edited()):
        choice = replace(choice, is_requeue=True)  # the submission has accepted only the changes before it
    if is_asked or choice.is_requeue or {"code", "data"} & set(spec.allow_changed):
        read = {entry["file"] for entry in entries if entry["event"] == input_record.READ}
        unread = InputChanges([file for file in replaced if file not in read])
        warning = unread.describe(folder.job, when) if unread.files else ""
        return replace(choice, warning=". ".join(filter(None, [choice.warning, warning])))

    if files := sorted({*replaced, *find_edited()}):
        hint = "pass --resume to continue that run with the new content, or --fresh for a new run"
        raise UsageError(InputChanges(files).describe(folder.job, when), hint)
    return choice


def is_new_container(folder: RunFolder) -> bool:
    """Whether this process is in another container than the run's latest launch was."""
    return identify_container() not in ("", read_inputs(folder).named.container)


def _has_changed_in_queue(folder: RunFolder, files: Collection[str]) -> bool:
    """Call in an allocation before it begins the run. Until then, its Slurm record dates from the submission."""
    with suppress(OSError):
        submitted_ns = slurm_record.locate(folder).stat().st_mtime_ns
        return any(Path(file).stat().st_ctime_ns > submitted_ns for file in files)
    return False


def _find_paths(folder: RunFolder, spec: JobSpec) -> dict[str, Path]:
    spec = originals.as_it_runs(folder, spec)
    return find_paths(spec.run[1:], Path(spec.workdir))


def _find_replaced(
    folder: RunFolder, paths: dict[str, Path], named: NamedFiles, written: Collection[Path]
) -> list[str]:
    candidates = [
        path for key, path in paths.items() if key in named.at_launch and _is_replaced(folder, key, path, named)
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
