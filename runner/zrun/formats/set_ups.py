"""Records when each attempt ran its script's set-up, which here is the part before the first process group.

The records are empty files in the run's folder `set-ups`, so that one listing reads them all:

    ended_2_1700000000_1700000042    in attempt 2, rank 0's set-up has lasted from the one Unix time to the other
    kept_2_DIGEST                    during it, rank 0 has read the file whose path has this digest

Attempt 0 is the set-up that srun's tasks have run before they were one job. restart/set_up_files.py uses the records.
"""

import hashlib
import math
import os
import re
from contextlib import suppress
from typing import Final, NamedTuple

from zrun.core.host.procfs import list_or_empty
from zrun.core.run_dir import RunFolder

_FOLDER: Final = "set-ups"
_ENDED: Final = re.compile(r"ended_(\d+)_(\d+)_(\d+)")


class SetUp(NamedTuple):
    attempt: int
    began_unix: int
    ended_unix: int


def record_end(folder: RunFolder, attempt: int, began_unix: float, ended_unix: float) -> None:
    _record(folder, f"ended_{attempt}_{math.floor(began_unix)}_{math.ceil(ended_unix)}")


def record_kept(folder: RunFolder, attempt: int, file: str) -> None:
    _record(folder, _kept_name(attempt, file))


def read(folder: RunFolder) -> list[SetUp]:
    matches = (_ENDED.fullmatch(record.name) for record in list_or_empty(folder.root / _FOLDER))
    return [SetUp(*map(int, match.groups())) for match in matches if match]


def is_final(folder: RunFolder, attempt: int, file: str) -> bool:
    """Whether rank 0 has ended this attempt's set-up, or has itself read the file as it is."""
    beginnings = (f"ended_{attempt}_", _kept_name(attempt, file))
    return any(record.name.startswith(beginnings) for record in list_or_empty(folder.root / _FOLDER))


def _kept_name(attempt: int, file: str) -> str:
    return f"kept_{attempt}_{hashlib.sha256(os.fsencode(file)).hexdigest()[:16]}"


def _record(folder: RunFolder, name: str) -> None:
    with suppress(OSError):  # the readers wait only for a limited time
        (folder.root / _FOLDER).mkdir(0o700, exist_ok=True)
        (folder.root / _FOLDER / name).touch(0o600)
