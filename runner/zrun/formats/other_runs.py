"""Keeps a new run from starting over on a training that an earlier run has not finished.

The launch of a job file cannot always tell whether it is the same training, but a rank can. They talk through two files
in the new run's directory:

1. The launch (launch/job_file.py) calls `offer` with the unfinished runs that it has not resumed.
2. At its first training, a rank calls `take_offer`, and compares its training with those runs'.
3. If one is the same, the rank calls `write_match`, and the new run ends: it *gives way* to the earlier run.
4. `read_match` then tells which run that is.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Final

from zrun.core.host.private_files import read_plain, write_text
from zrun.core.host.procfs import read_or_empty
from zrun.core.release import stamp, without_stamp
from zrun.core.run_dir import RunFolder

_OFFER: Final = "other-runs.json"
_MATCH: Final = "same-training-as"


@dataclass(frozen=True, slots=True)
class OtherRun:
    """A run in the same runs directory. With `is_edited`, only an edit of the job file sets the new run apart."""

    job: str
    is_edited: bool


def offer(folder: RunFolder, runs: Sequence[OtherRun]) -> None:
    if runs:
        # Without the file, the new run does not give way. The launch has already told the user how to continue the
        # earlier runs.
        with suppress(OSError):
            write_text(folder.root / _OFFER, json.dumps([stamp(asdict(run)) for run in runs]))


def take_offer(folder: RunFolder) -> list[OtherRun]:
    """Return the offered runs only once, because a run that has begun to train must not give way any more."""
    try:
        entries = json.loads(read_plain(folder.root / _OFFER))
        (folder.root / _OFFER).unlink()
    except (OSError, ValueError):
        return []
    return [OtherRun(**without_stamp(entry)) for entry in entries]


def write_match(folder: RunFolder, job: str) -> None:
    write_text(folder.root / _MATCH, job)


def read_match(folder: RunFolder) -> str:
    """Return the id of the run to which this one has given way, or ""."""
    return read_or_empty(folder.root / _MATCH)


def forget_match(folder: RunFolder) -> None:
    (folder.root / _MATCH).unlink(missing_ok=True)
