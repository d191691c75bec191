"""Records whether the script reads or writes the files that its command names; see formats/named_files.py."""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from zrun.core import env
from zrun.core.hooks.patches import Patches
from zrun.core.run_dir import RunFolder
from zrun.formats.inputs import samples as named_files
from zrun.formats.inputs.samples import LAUNCH, READ, WRITTEN
from zrun.watch.process import file_stream
from zrun.watch.process.file_events import FileEvent
from zrun.watch.rank.context import RankContext

_awaited: dict[tuple[str, str], str] = {}
"""The key of each file, by its path and by the kind of use that this process has not yet seen."""


def watch(arguments: Sequence[str]) -> None:
    """Call it just before the script runs."""
    if not env.get(env.RUN_DIR):
        return
    samples = named_files.read(_run(), LAUNCH).get("samples", {})
    for key, path in named_files.find_paths(arguments, Path.cwd()).items():
        if key in samples:
            _awaited.update({(str(path), use): key for use in (READ, WRITTEN)})


def install(patches: Patches, _rank: RankContext) -> None:
    file_stream.subscribe(patches, _note_use)


def _note_use(event: FileEvent) -> None:
    if not _awaited:
        return
    name = event.written_name or event.name
    use = WRITTEN if event.written_name else READ
    with suppress(OSError):  # the working directory was removed
        file = os.path.abspath(name)  # noqa: PTH100 - called for each file that the script opens
        key = _awaited.pop((file, use), None)
        if key is None or named_files.read(_run(), key + use):
            return
        # The script may have had a command fetch the file since the launch, so its content counts from now.
        fields = {"sample": named_files.take_sample(Path(file))} if use == READ else {}
        named_files.write(_run(), key + use, **fields)


def _run() -> RunFolder:
    return RunFolder(Path(env.get(env.RUN_DIR)))
