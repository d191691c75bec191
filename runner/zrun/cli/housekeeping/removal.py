"""Works out what deleting a run frees and what it must spare, and deletes it.

Only the run directory is touched, a split run's folder in its project, and the run's copy of its code. Links are never
followed, and file systems mounted inside them are left alone.

`zrun rm` and `zrun clean` call `find_obstacle`, `plan_removal` and `Removal.execute`, in that order. A checkpoint is
spared if `zrun ckpt pin` has *pinned* it, or if it has *added files*, which zrun has not written. The *control folder*,
`.zrun` beside the checkpoints, holds the pins and the frozen weights that checkpoints share.
"""

import errno
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.cli.housekeeping import code_copies
from zrun.client import registry, slurm_queue, unlisted_runs
from zrun.client.lookup import coordinator_responds
from zrun.client.stored import read_spec, read_state
from zrun.core import split_runs
from zrun.core.errors import ZrunError
from zrun.core.host.procfs import read_proc
from zrun.core.ids import JOB_ID
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.core.storage import reads
from zrun.core.storage.path import StoragePath, parse_location
from zrun.formats.checkpoint import frozen_store
from zrun.formats.checkpoint.added_files import describe_added, find_added
from zrun.formats.checkpoint.directory import CONTROL, folder_name, parse_step
from zrun.formats.checkpoint.manifest import MANIFEST
from zrun.formats.code_copies import RECORD
from zrun.launch import holders

_NEEDED_BY_SPARED_CHECKPOINTS: Final = ("pins", frozen_store.FOLDER)
"""The folders in the control folder that stay with a checkpoint that is pinned, or has added files."""


@dataclass(frozen=True, slots=True)
class Removal:
    """The plan for deleting one run. `paths` lists what to delete, with each folder after its contents."""

    folder: RunFolder
    paths: list[Path]
    freed_bytes: int
    kept_path_reasons: dict[Path, str]

    def execute(self) -> list[str]:
        """Delete as much as possible, and return the errors.

        After an error, the files that identify the run stay, so that the user can try again.
        """
        errors: list[str] = []
        for path in self.paths:
            if errors and path in _identifying_files(self.folder):
                continue
            try:
                if reads.is_folder(path) and not reads.is_link(path):
                    path.rmdir()
                else:
                    path.unlink(missing_ok=True)
            except OSError as error:
                # A file that could not be deleted makes all its parents fail as not empty. Report only the file.
                if not errors or error.errno != errno.ENOTEMPTY:
                    errors.append(f"{path}: {error.strerror}")
        return errors


def find_obstacle(folder: RunFolder, needed_places: Mapping[str, str], *, unfinished: bool = False) -> str:
    """Return why the run must not be deleted, or "". `needed_places` are those of the runs that stay.

    With `unfinished`, a run that has not finished may be deleted too, as long as it shows no sign of life.
    """
    if not JOB_ID.fullmatch(folder.job) or not (reads.is_file(folder.spec_json) or reads.is_file(folder.verdict_file)):
        return f"{folder.root} is not a run directory"
    final = read_state(folder) in FINAL
    if unfinished and not final:
        holders.wait_until_known(folder, checkpoint_dir="")
    if holders.is_in_use(folder, checkpoint_dir="") or (not final and coordinator_responds(folder)):
        return "it is still running"

    # A Slurm job that has the run to itself, as while it is queued, always blocks the deletion. One that only may
    # continue the run, as when Slurm does not answer, blocks it unless `unfinished` is set.
    standing = slurm_queue.look_up(folder)
    if standing is not None and (standing.excludes_other_jobs or (standing.may_continue_run and not unfinished)):
        return f"it is live ({standing.describe()})"
    if slurm_queue.state_of(folder) not in FINAL and not unfinished:
        return "it has not finished"
    return find_dependent(list_roots(folder), needed_places)


def list_needed_places(runs: Sequence[RunFolder]) -> dict[str, str]:
    """Map the places in which unfinished runs keep their checkpoints, or from which they start, to such a run's id.

    The folders above those places are included.
    """
    places: dict[str, str] = {}
    for run in runs:
        if read_state(run) != "SUCCEEDED":
            settings = read_spec(run)["checkpoint"]
            for location in (settings["dir"], settings["resume"]):
                place = str(_resolve(parse_location(location, run.root)))
                while place and place not in places:
                    places[place] = run.job
                    place = place.rpartition("/")[0]
    return places


def find_dependent(deleted: Sequence[StoragePath], needed_places: Mapping[str, str]) -> str:
    """Return why the `deleted` folders must stay for another run, or ""."""
    jobs = (needed_places.get(str(_resolve(folder))) for folder in deleted)
    return next((f"{job} uses its checkpoints" for job in jobs if job), "")


def _resolve(place: StoragePath) -> StoragePath:
    return place.resolve() if isinstance(place, Path) else place


def list_registered_runs() -> list[RunFolder]:
    """Raises ZrunError if one cannot be read, since it may need the checkpoints that are about to be deleted."""
    folders = []
    for entry in registry.list_runs():
        try:
            if reads.is_folder(entry.folder):
                folders.append(RunFolder(entry.folder))
                with suppress(FileNotFoundError):  # `read_spec` would take an unreadable file for an empty one
                    folders[-1].spec_json.read_bytes()
        except OSError as error:
            raise ZrunError(
                f"nothing was deleted: the run {entry.folder} cannot be read ({error.strerror}), and may need "
                "another run's checkpoints",
                f"try again later. If that run is lost for good, delete its lines from {registry.registry_path()}",
            ) from error
    return folders


def list_unregistered_runs() -> list[RunFolder]:
    """Return the other runs in ./runs. They are deleted only by id or path, and may need another run's checkpoints."""
    _, unlisted = unlisted_runs.list_runs()
    return [RunFolder(entry.folder) for entry in unlisted]


def list_roots(folder: RunFolder) -> list[Path]:
    """Return the run directory, after a split run's folder in its project."""
    in_project = split_runs.find_project_folder(folder.root)
    if in_project is not None and reads.is_folder(in_project) and not reads.is_link(in_project):
        return [in_project, folder.root]
    return [folder.root]


def plan_removal(folder: RunFolder) -> Removal:
    """List what can be deleted. Raises OSError if part of the directory is unreadable, because it may hold a pin."""
    spared: dict[Path, str] = {}
    paths = [path for root in list_roots(folder) for path in (*_walk(root, spared), root)]  # also fills `spared`
    if (copy := code_copies.find_copy(folder)) is not None:
        if reason := code_copies.explain_results(copy):
            spared[copy] = reason
        elif not code_copies.is_used(copy, besides=folder):
            paths = [*_list_copy(copy, spared), *paths]
    # A spared path needs its parent folders, and the files by which commands find the run.
    needed_by_spared = {parent for path in spared for parent in path.parents}
    if spared:
        needed_by_spared.update((folder.root, *_identifying_files(folder)))
        if (in_project := split_runs.find_project_folder(folder.root)) is not None:
            link = folder.root / read_spec(folder)["checkpoint"]["dir"]
            needed_by_spared.update((link, *link.parents, folder.root, RunFolder(in_project).gitignore))

    # These go last, so that commands still find a run whose deletion has failed.
    last = (*_identifying_files(folder), folder.root)
    paths = sorted((path for path in paths if path not in needed_by_spared), key=lambda path: path in last)

    # Hard links count once.
    sizes = {(stat.st_dev, stat.st_ino): stat.st_blocks * 512 for stat in map(os.lstat, paths)}
    return Removal(folder, paths, sum(sizes.values()), {path: why for path, why in spared.items() if why})


def plan_copy_removal(copy: Path) -> Removal:
    """List what can be deleted of a copy of the code that has no run. Raises OSError."""
    spared = {copy: reason} if (reason := code_copies.explain_results(copy)) else {}
    paths = [] if spared or code_copies.is_used(copy) else _list_copy(copy, spared)
    return Removal(RunFolder(copy), paths, sum(path.lstat().st_blocks * 512 for path in paths), spared)


def _list_copy(copy: Path, spared: dict[Path, str]) -> list[Path]:
    """The record follows the tree, since without it the rest would count as results."""
    paths = sorted(_walk(copy, spared), key=lambda path: path == copy / RECORD)
    return [] if any(path.is_relative_to(copy) for path in spared) else [*paths, copy]


def _identifying_files(folder: RunFolder) -> tuple[Path, ...]:
    """The files by which commands still find the run and its checkpoints."""
    return folder.gitignore, folder.job_yaml, folder.verdict_file, folder.spec_json


def _walk(directory: Path, spared: dict[Path, str], pinned: frozenset[str] = frozenset()) -> Iterator[Path]:
    """Yield the deletable paths below `directory`, contents first, and add the others to `spared`.

    `pinned` has the names of the pinned checkpoints. It is passed down, because a pin still holds for a checkpoint that
    was moved aside into the control folder.
    """
    if reads.is_folder(pins := directory / CONTROL / "pins"):
        pinned = frozenset(pin.stem for pin in pins.iterdir())
    for entry in sorted(directory.iterdir()):
        if _is_pinned(entry, pinned):
            spared[entry] = "pinned"
        elif (
            directory.name == CONTROL
            and entry.name in _NEEDED_BY_SPARED_CHECKPOINTS
            and _has_spared_checkpoint(directory.parent, pinned)
        ):
            spared[entry] = ""  # it stays, but without a reason it is not shown to the user
        elif reads.is_link(entry) or not reads.is_folder(entry):
            yield entry
        elif _is_mount_point(entry):
            spared[entry] = "another file system"
        elif added := _added_to_checkpoint(entry):
            spared[entry] = describe_added(added)
        else:
            yield from _walk(entry, spared, pinned)
            yield entry


def _is_pinned(folder: Path, pinned: frozenset[str]) -> bool:
    step = parse_step(folder.name)
    return step is not None and folder_name(step) in pinned


def _added_to_checkpoint(folder: Path) -> list[str]:
    return find_added(folder) if folder.name.startswith("step-") and reads.is_file(folder / MANIFEST) else []


def _has_spared_checkpoint(directory: Path, pinned: frozenset[str]) -> bool:
    steps = (path for path in reads.walk(directory) if path.name.startswith("step-"))
    return any(_is_pinned(path, pinned) or _added_to_checkpoint(path) for path in steps)


def _is_mount_point(path: Path) -> bool:
    """Unlike Path.is_mount, this also recognizes a bind mount from the same file system."""
    return _mount_id(path) != _mount_id(path.parent) or path.is_mount()


def _mount_id(path: Path) -> list[bytes]:
    handle = os.open(path, os.O_PATH | os.O_CLOEXEC)
    try:
        return [line for line in read_proc("self", f"fdinfo/{handle}").splitlines() if b"mnt_id" in line]
    finally:
        os.close(handle)
