"""versions.json: the code and the packages with which an attempt began. The agent of rank 0 writes it.

It holds no remote, and no place from which a package was installed, since such URLs may contain credentials.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from zrun.core.host import atomic_files
from zrun.core.lenient_json import read_json
from zrun.core.run_dir import RunFolder

_FILE: Final = "versions.json"
IN_BUNDLE: Final = "versions.json"
"""The file at the top of a bundle, which has the result of `read_changes` under the key `attempts`."""


class GitState(msgspec.Struct, frozen=True):
    """The repository at `root`. `modified` says whether tracked files differ from `commit`; None if unknown."""

    root: str
    commit: str
    modified: bool | None = None


class Versions(msgspec.Struct, frozen=True):
    """What is known of one attempt.

    Attributes:
        python: The version of rank 0's interpreter, and `executable` its path. Empty if the job runs another program.
        packages: That interpreter's packages, with their versions. None if they are unknown.
        git: None if the code is in no repository, or git did not answer.
        release: The record's stamp (core/release.py).

    """

    attempt: int
    python: str = ""
    executable: str = ""
    packages: dict[str, str] | None = None
    git: GitState | None = None
    release: str = ""


def locate(folder: RunFolder, node: str, attempt: int) -> Path:
    return folder.node_attempt(node, attempt) / _FILE


def write(path: Path, versions: Versions) -> None:
    atomic_files.write_bytes(path, msgspec.json.encode(versions), durable=False)


def read_changes(folder: RunFolder) -> list[Versions]:
    """Return the first attempt's record, and each later one that differs from the one before it."""
    if bundled := read_json(folder.root / IN_BUNDLE):
        with suppress(msgspec.ValidationError):
            return msgspec.convert(bundled.get("attempts"), list[Versions])

    records = filter(None, map(_read, folder.root.glob(f"node-*/attempt-*/{_FILE}")))
    changes: list[Versions] = []
    for record in sorted(records, key=lambda record: record.attempt):
        if not changes or msgspec.structs.replace(changes[-1], attempt=record.attempt) != record:
            changes.append(record)
    return changes


def read_previous(folder: RunFolder, attempt: int) -> Versions | None:
    """Return the record of the latest attempt before this one that has any."""
    paths = (
        path for number in range(attempt - 1, 0, -1) for path in folder.root.glob(f"node-*/attempt-{number}/{_FILE}")
    )
    return next(filter(None, map(_read, paths)), None)


def list_changed_packages(before: Versions, now: Versions) -> list[str]:
    if before.packages is None or now.packages is None:
        return []
    names = sorted({name for name, _ in before.packages.items() ^ now.packages.items()})
    return [f"{name} {now.packages.get(name, 'removed')} (was {before.packages.get(name, 'absent')})" for name in names]


def _read(path: Path) -> Versions | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=Versions)
    except (OSError, msgspec.DecodeError, UnicodeDecodeError):
        return None
