"""Tells the script's files from those of zrun, of caches and of the system."""

import os
from contextlib import suppress

from zrun.core import env
from zrun.core.ipc.injected_faults import Drill
from zrun.formats.script_saves.file_types import is_cache


def is_the_scripts(path: str) -> bool:
    """Return False for zrun's own files, and for those of caches and of the system."""
    return not path.startswith(list_own_folders()) and not is_cache(path)


def list_own_folders() -> tuple[str, ...]:
    """Return the prefixes of the files that zrun itself writes."""
    places = list(env.select((env.RUN_DIR, env.SPOOL_DIR, env.ATTEMPT_DIR, env.SHM_DIR, env.CHECKPOINT_DIR)).values())
    if drill := env.get(env.DRILL):  # under `zrun drill`, the ranks also write traces
        with suppress(ValueError, KeyError, TypeError):  # the bootstrap reports a malformed value
            places.append(str(Drill.from_json(drill).traces_dir))
    return tuple(f"{name}/" for place in places for name in (place, os.path.realpath(place)))
