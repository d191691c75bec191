"""Detects edits to the user's source files and settings between two attempts of a job.

The first rank of each node keeps a *record* in the run directory, which maps each file to its digest. Before the script
runs, `watch` compares the previous attempt's record with the files, and reports each edit. Then `Sources.poll` adds the
modules that the script imports, and the audit hook of `install` passes on the files that it reads and writes.
"""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from zrun.core import env, sources
from zrun.core.hooks.patches import Patches
from zrun.restart.source_record import Sources
from zrun.restart.verify.results import FoundRisk, Risk
from zrun.watch.guard import Guard
from zrun.watch.rank.context import RankContext

_ARGUMENT_SUFFIXES: Final = (".py", ".yaml", ".yml", ".toml", ".gin")

_watched: list[Sources] = []
"""This rank's `Sources` if it is the first rank of its node, which records the digests."""
_writers: list[Sources] = []
"""This rank's `Sources` on any rank. It marks the files that the script writes, whose changes are no edits."""
_edited: list[str] = []


def watch(rank: RankContext, arguments: Sequence[str]) -> None:
    """Report edits and start recording. Call it just before the script runs.

    That is up to the first rank of each node. The others only note which files they write.
    """
    if not env.get(env.RUN_DIR) or rank.heartbeat is None:
        return
    with Guard("the source file audit", rank.warn):
        # Any argument may name a file, as in `a.yaml`, `--config=a.yaml` or `@a.txt`.
        named = [argument.rpartition("=")[2].removeprefix("@") for argument in arguments]
        watched = Sources(sources.locate(Path(env.get(env.RUN_DIR)), rank.rank), named, marks_new_files=rank.rank == 0)
        _writers[:] = [watched]
        if env.of_rank("LOCAL_RANK", "0") != "0":
            return

        edited = watched.edited()
        _edited[:] = edited
        if "code" not in rank.settings.allow_changed:
            for file in edited:
                FoundRisk(Risk.CODE_CHANGED, f"{file} was edited since the previous attempt").report(rank)
        watched.add(name for name in named if name.endswith(_ARGUMENT_SUFFIXES))
        rank.pollers.append(watched.poll)
        _watched[:] = [watched]


def was_edited() -> bool:
    """Whether the script or its settings differ from the previous attempt's. Only a node's first rank knows."""
    return bool(_edited)


def writes_to(folder: Path) -> None:
    """Record the output folder of the current training."""
    for watched in _watched:
        watched.writes_to(folder)


def install(patches: Patches, rank: RankContext) -> None:
    def audit(event: str, args: tuple[Any, ...]) -> None:
        """Handle Python's audit event for an open, with (path, mode, flags), or a rename, with (source, target)."""
        is_open = event == "open"
        if rank.child or not _writers:
            return
        name = args[0] if is_open else args[1]  # the target of a rename
        if not isinstance(name, str | os.PathLike):
            return

        is_write = not is_open or args[2] & (os.O_WRONLY | os.O_RDWR)
        if is_write:
            _writers[0].written(os.fsdecode(name))
        elif _watched and rank.heartbeat is not None and not rank.heartbeat.completed():  # before the first step
            _watched[0].read(os.fsdecode(name))

    patches.listen(Guard("the audit of settings files", rank.warn).wrap(audit))
