"""Finds a job's project, and says which of its files are copied."""

import os
import re
import stat
import subprocess
from collections.abc import Collection, Iterator
from itertools import islice, takewhile
from pathlib import Path
from typing import Final

from zrun.core.own_files import is_own_folder
from zrun.core.stdio import say
from zrun.core.storage import reads
from zrun.core.strings.scrubber import find_secrets
from zrun.formats.code_copies import BYTECODE
from zrun.spec.copied_job import CODE_SUFFIXES

SMALL_BYTES: Final = 1 << 20
_MOST_SETTINGS_BYTES: Final = 64 << 10
"""A larger file is data, and is not searched for credentials."""
_MOST_SEARCHED: Final = 2000
"""A folder without code among so many files holds data."""
_CREDENTIAL_NAME: Final = re.compile(
    r"\.env(\..+|rc)?|.+\.(env|pem|key|p12|pfx)|\.(netrc|pgpass|pypirc|npmrc|git-credentials)|id_(rsa|ecdsa|ed25519)"
    r"|\.?(credentials?|secrets?|token)(\.(json|ya?ml|toml|txt|ini))?"
)
_RANDOM_VALUE: Final = re.compile(r"(?=.*\d)[\w+/=:.-]{16,}")
"""Tells a credential from a value such as `<|endoftext|>` or `${oc.env:API_KEY}`."""


def find_project(workdir: Path) -> Path:
    """Return the Git repository that holds the folder, or else that folder. A home or /tmp is no job's repository."""
    home = Path(os.path.expanduser("~")).resolve()  # noqa: PTH111 - never raises

    def is_own(folder: Path) -> bool:
        return not (home.is_relative_to(folder) or folder.stat().st_mode & stat.S_ISVTX)

    folders = takewhile(is_own, (workdir, *workdir.parents))
    return next((folder for folder in folders if reads.exists(folder / ".git")), workdir)


def list_files(project: Path, workdir: Path) -> Iterator[Path]:
    """Yield the files and links to copy. Raises OSError."""
    has_any_in_workdir = False
    if reads.exists(project / ".git"):
        for file in _list_by_git(project):
            has_any_in_workdir = has_any_in_workdir or file.is_relative_to(workdir)
            yield file
    if not has_any_in_workdir:  # there is no repository, or it ignores this folder
        yield from _list_small_text(workdir)


def _list_by_git(repository: Path) -> Iterator[Path]:
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    try:
        git = subprocess.run(command, cwd=repository, stdin=subprocess.DEVNULL, capture_output=True, check=False)
        problem = (os.fsdecode(git.stderr).partition("\n")[0] or "it has failed") if git.returncode else ""
    except OSError as error:
        problem = str(error.strerror)
    if problem:
        say(f"zrun: warning: git cannot list {repository} ({problem}), so its small text files are copied")
        yield from _list_small_text(repository)
        return

    is_installed = {repository: False}

    def lies_in_environment(folder: Path) -> bool:
        if folder not in is_installed:
            is_installed[folder] = lies_in_environment(folder.parent) or _is_not_the_users(folder)
        return is_installed[folder]

    for name in dict.fromkeys(filter(None, git.stdout.split(b"\0"))):
        path = repository / os.fsdecode(name)
        if lies_in_environment(path.parent):
            continue
        if reads.is_link(path) or reads.is_file(path):
            yield path
        elif reads.exists(path / ".git"):  # a submodule, or another repository
            yield from _list_by_git(path)


def _is_not_the_users(folder: Path) -> bool:
    """Whether it is a Python environment, which works only in its own place, or a cache, or zrun's."""
    is_environment = any(os.path.lexists(folder / name) for name in ("pyvenv.cfg", "conda-meta"))
    return is_environment or folder.name in {BYTECODE, "node_modules"} or is_own_folder(folder)


def _list_small_text(folder: Path) -> Iterator[Path]:
    """Leave out a folder of data or output as a whole, or a model's `config.json` would be parted from its weights."""
    for path in reads.list_folder(folder):
        if reads.is_link(path) or _is_small_text(path):
            yield path
        elif _may_enter(path):
            files = list(islice(_walk(path), _MOST_SEARCHED))
            has_code = any(file.name.endswith(CODE_SUFFIXES) for file in files)
            if has_code or (len(files) < _MOST_SEARCHED and all(map(_is_small_text, files))):
                yield from _list_small_text(path)


def _may_enter(path: Path) -> bool:
    is_plain_folder = not reads.is_link(path) and reads.is_folder(path) and os.access(path, os.R_OK | os.X_OK)
    return is_plain_folder and not path.name.startswith(".") and not _is_not_the_users(path)


def _walk(top: Path) -> Iterator[Path]:
    for parent, folders, files in os.walk(top):
        folders[:] = [name for name in folders if _may_enter(Path(parent, name))]
        yield from (Path(parent, name) for name in files if not name.startswith("."))


def _is_small_text(path: Path) -> bool:
    status = reads.find_status(path)
    if status is None or not stat.S_ISREG(status.st_mode) or not os.access(path, os.R_OK):
        return False
    if path.name.endswith(CODE_SUFFIXES):
        return True
    with path.open("rb") as file:
        return status.st_size <= SMALL_BYTES and b"\0" not in file.read(8192)


def has_credential_name(file: Path) -> bool:
    return bool(_CREDENTIAL_NAME.fullmatch(file.name.lower()))


def holds_credential(file: Path, secrets: Collection[str]) -> bool:
    """Whether a file other than code has one of the job's `secrets`, or what looks like a credential."""
    if file.name.endswith(CODE_SUFFIXES) or file.stat().st_size > _MOST_SETTINGS_BYTES:
        return False
    text = file.read_text(errors="replace")
    if "PRIVATE KEY-----" in text or any(secret in text for secret in secrets):
        return True
    # `find_secrets` knows `name=value` and `name: value`, but not the spaces and quotes of TOML.
    plain = re.sub(r"""["']?[ \t]?=[ \t]?["']?|["']?:[ \t]["']?""", "=", text)
    return any(map(_RANDOM_VALUE.fullmatch, find_secrets(tuple(plain.split()))))
