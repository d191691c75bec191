"""Keeps a run's credentials in the user's private state directory, in `credentials/JOB.json`.

The run directory has only references to them (core/strings/credentials.py), so a copy of the project holds none.
"""

import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.client.registry import state_folder
from zrun.core import env
from zrun.core.host import atomic_files, private_files
from zrun.core.lenient_json import read_json
from zrun.core.storage import reads

FORMAT: Final = 1


def read(job: str) -> dict[str, str]:
    """Return the run's values by name. There are none on another account or in a new container."""
    record = read_json(_locate(job))
    values: dict[str, str] = record.get("values", {}) if record.get("format") == FORMAT else {}
    return values


def keep(job: str, values: Mapping[str, str]) -> None:
    """Add values to the run's file. Without a writable home, the job still runs, and `zrun resume` asks for them."""
    kept = read(job)
    if values.items() <= kept.items():
        return
    with suppress(OSError):
        private_files.make_folder(_locate(job).parent)
        atomic_files.write_bytes(_locate(job), json.dumps({"format": FORMAT, "values": {**kept, **values}}).encode())
        if _locate(job).stat().st_mode & 0o077:  # the file system has fixed modes
            forget(job)


def find(names: Collection[str]) -> dict[str, str]:
    """Return the values of these references, from the environment or else from any run.

    A name has its value's digest, so it also serves a job file that was copied from a run.
    """
    values = env.select(names)
    if values.keys() >= set(names):
        return values
    with suppress(OSError):
        for path in reads.list_folder(state_folder() / "credentials"):
            values = {name: value for name, value in read(path.stem).items() if name in names} | values
    return values


def forget(job: str) -> None:
    with suppress(OSError):
        _locate(job).unlink()


def _locate(job: str) -> Path:
    return state_folder() / "credentials" / f"{job}.json"
