"""Resolves the JOB|DIR argument of `zrun ckpt` commands, and provides their progress bar."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from zrun.cli.commands.job_choice import announce_choice
from zrun.cli.options import complete_job
from zrun.client import credential_store
from zrun.client.lookup import find
from zrun.client.stored import read_spec
from zrun.client.unpacked_bundle import require_whole_run
from zrun.core import env
from zrun.core.errors import NotFoundError, UsageError
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath, is_url, parse_location
from zrun.core.strings import credentials
from zrun.formats.checkpoint import manifest
from zrun.formats.checkpoint.directory import CheckpointInfo, scan

where_argument = click.argument("where", metavar="[JOB|DIR]", required=False, shell_complete=complete_job)


def resolve_directory(where: str | None, *, changes: bool = False) -> StoragePath:
    """Resolve a path, URL or job to a checkpoint directory, which the caller `changes` or only reads.

    Raises NotFoundError or UsageError.
    """
    if where is not None and is_url(where):
        try:
            location = parse_location(where)
        except ValueError as error:
            raise UsageError(str(error)) from error
        # Only a single checkpoint has a manifest. Its parent is the checkpoint directory.
        return location.parent if get_storage(location).exists(location / manifest.MANIFEST) else location

    # A job's id has no slash, so such an argument is a path even if it does not exist.
    if where is not None and (reads.is_folder(Path(where)) or "/" in where):
        path = Path(where)
        if not reads.is_folder(path):
            raise NotFoundError(f"no such directory: {where}")
        # Only a run directory has this file.
        if reads.is_file(path / "spec.json"):
            return _run_checkpoint_dir(path)
        return path.parent if reads.is_file(path / manifest.MANIFEST) else path
    target = find(where)
    announce_choice(where, target)
    if changes:
        target.check_chosen()
    return _run_checkpoint_dir(target.local_folder().root)


def _run_checkpoint_dir(root: Path) -> StoragePath:
    """Return a run's checkpoint directory. For a URL, also add the job's variables to this process's environment."""
    require_whole_run(RunFolder(root), "checkpoints")
    spec = read_spec(RunFolder(root))
    location = parse_location(spec["checkpoint"]["dir"], root)
    if not isinstance(location, Path):  # the job's own variables may name its store (AWS_ENDPOINT_URL, AWS_PROFILE)
        kept = credential_store.read(root.resolve().name)
        for name, text in spec["env"].items():
            value = credentials.reveal(text, kept)
            if not env.get(name) and not credentials.REFERENCE.search(value):
                env.put(name, value)
    return location


def read_retention(where: str | None) -> dict[str, Any] | None:
    """Return the job's `checkpoint.keep`: {} for the defaults, None if `where` belongs to no known run."""
    if where is not None and is_url(where):
        return None
    if where is not None and (reads.is_folder(Path(where)) or "/" in where):
        # The path may be a run directory, its checkpoint directory or one checkpoint.
        candidates = (Path(where), *Path(where).absolute().parents[:2])
        root = next((path for path in candidates if reads.is_file(path / "spec.json")), None)
    else:
        folder = find(where).folder
        root = folder.root if folder is not None else None
    return None if root is None else read_spec(RunFolder(root))["checkpoint"]["keep"]


def select_checkpoint(directory: StoragePath, where: str | None, step: int | None) -> CheckpointInfo:
    """Select the checkpoint of `step`, or the one that `where` points to, or the newest complete one."""
    checkpoints = scan(directory, tensors=False)
    if step is None and where is not None:
        # `where` may end in the name of one checkpoint's folder.
        named = [
            checkpoint for checkpoint in checkpoints if checkpoint.path.name == where.rstrip("/").rpartition("/")[2]
        ]
        step = named[0].step if named else None
    if step is None:
        complete = [checkpoint for checkpoint in checkpoints if checkpoint.state == "complete"]
        if not complete:
            raise NotFoundError(
                f"no complete checkpoint in {directory}", f"see `zrun ckpt ls {directory}` for the reasons"
            )
        return complete[0]  # `scan` lists the newest first
    return find_step(directory, checkpoints, step)


def find_step(directory: StoragePath, checkpoints: list[CheckpointInfo], step: int) -> CheckpointInfo:
    """Return the checkpoint of `step`, or raise NotFoundError."""
    match = next((checkpoint for checkpoint in checkpoints if checkpoint.step == step), None)
    if match is None:
        raise NotFoundError(
            f"no checkpoint of step {step} in {directory}", f"list checkpoints with `zrun ckpt ls {directory}`"
        )
    return match


@contextmanager
def progress_bar(what: str, total: int) -> Iterator[Callable[[int], None]]:
    """Yield a callback that advances a progress bar, which is shown only on a terminal."""
    if not sys.stderr.isatty():
        yield lambda _: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn, TransferSpeedColumn

    columns = (TextColumn(what), BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task(what, total=total)
        yield lambda count: progress.advance(task, count)
