"""Reports the edits with which an attempt begins, and keeps the digests by which a repeated command finds its run.

The first rank of each node keeps a *record* in the run directory, which maps each file to its digest. While the script
runs, a `Sources` object adds to it the modules that it imports, and the settings files that it reads. The edits come
from the job's input record (edits/), or from these digests if an earlier release has stored the run.

A script may also read a file that it rewrites itself, such as progress.json. That is no edit by the user, so every rank
marks the files that it writes, and the next attempt ignores their changes.
"""

from collections.abc import Sequence
from pathlib import Path

from zrun.core import env, sources
from zrun.core.hooks.patches import Patches
from zrun.restart.inputs import hooks as edit_hooks
from zrun.restart.source_record import Sources
from zrun.restart.verify.results import FoundRisk, Risk
from zrun.watch.process import file_stream
from zrun.watch.process.file_events import FileEvent
from zrun.watch.rank.context import RankContext

_on_first_rank: list[Sources] = []
"""Holds this process's `Sources` if it is the first rank of its node, and is empty otherwise."""
_on_any_rank: list[Sources] = []
"""Holds this process's `Sources` on every rank, once `watch` has run."""
_edited: list[str] = []
"""The files that have changed since the previous attempt."""


def watch(rank: RankContext, arguments: Sequence[str]) -> None:
    """Report edits and start recording. Call it just before the script runs.

    That is up to the first rank of each node. The others only note which files they write.
    """
    if not env.get(env.RUN_DIR) or rank.heartbeat is None:
        return
    named_files = edit_hooks.list_named_files(arguments)
    # Each rank may create many files of its own, such as shards, so only rank 0 marks those that are new.
    rank_sources = Sources(_locate(rank), named_files, marks_new_files=rank.rank == 0)
    # This comes first, or it would take what the other listeners write for files of the script.
    rank.join_listeners.insert(0, lambda: rank_sources.move_to(_locate(rank), marks_new_files=rank.rank == 0))
    _on_any_rank[:] = [rank_sources]
    if env.of_rank("LOCAL_RANK", "0") != "0":
        return

    edited = rank_sources.detect_edited_files()
    if (changes := edit_hooks.edits_of(rank).changes) is not None:
        # A script that rewrites a module which it is running gets its restart, and a warning.
        edited = [*changes.files, *filter(changes.written.__contains__, edited)]
    _edited[:] = edited
    if "code" not in rank.settings.allow_changed:
        for file in edited:
            FoundRisk(Risk.CODE_CHANGED, f"{file} was edited since the previous attempt").report(rank)
    # Scripts and settings files on the command line are recorded at once, whether or not Python opens them.
    rank_sources.add(name for name in named_files if name.endswith(edit_hooks.ARGUMENT_SUFFIXES))
    rank.pollers.append(rank_sources.poll)
    _on_first_rank[:] = [rank_sources]


def _locate(rank: RankContext) -> Path:
    return sources.locate(Path(env.get(env.RUN_DIR)), rank.rank)


def was_edited() -> bool:
    """Whether the script or its settings differ from the previous attempt's. Only a node's first rank knows."""
    return bool(_edited)


def writes_to(folder: Path) -> None:
    """Record the output folder of the current training."""
    for rank_sources in _on_first_rank:
        rank_sources.writes_to(folder)


def install(patches: Patches, rank: RankContext) -> None:
    """Pass the files that the script reads and writes to this rank's `Sources`."""

    def on_event(event: FileEvent) -> None:
        if rank.is_forked_child or not _on_any_rank:  # a fork of the rank, or the script has not started yet
            return
        if event.written_name:
            _on_any_rank[0].note_file_written(event.written_name)
        elif _on_first_rank and rank.heartbeat is not None and not rank.heartbeat.completed_step():
            # Settings are read during the set-up. An edit of a file that is first read after step 1 goes unnoticed.
            _on_first_rank[0].note_file_read(str(event.name))

    file_stream.subscribe(patches, on_event)
