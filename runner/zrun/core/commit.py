"""The commit that this copy of zrun comes from. Standard library only: the build hook runs this file too."""

import subprocess
from pathlib import Path
from typing import Final

RECORD: Final = "COMMIT"
"""The file beside this one in which a wheel or source distribution records its commit."""
_FOLDER: Final = Path(__file__).resolve().parent
_IN_CHECKOUT: Final = ("runner", "zrun", "core")


def find_commit(folder: Path = _FOLDER) -> str:
    """Return the abbreviated commit, with `-dirty` if tracked files differ from it, or "" if it is unknown.

    git is not left to search for a repository: around a virtual environment it would find the user's.
    """
    try:
        if (folder / RECORD).exists():
            return (folder / RECORD).read_text().strip()
        if folder.parts[-3:] != _IN_CHECKOUT:
            return ""
        root = folder.parents[2]
        if not (root / ".git").exists():
            return ""
        commit = _git(root, "rev-parse", "--short=8", "HEAD")
        return f"{commit}-dirty" if _git(root, "status", "--porcelain", "--untracked-files=no") else commit
    except (OSError, subprocess.SubprocessError):
        return ""


def _git(root: Path, *arguments: str) -> str:
    command = ["git", "--no-optional-locks", f"--git-dir={root / '.git'}", f"--work-tree={root}", *arguments]
    return subprocess.run(command, capture_output=True, errors="replace", check=True, timeout=10).stdout.strip()


def describe_version() -> str:
    """Return the installed version, with the commit where it is known."""
    from zrun.core.release import RELEASE  # the build hook cannot import zrun

    commit = find_commit()
    return RELEASE + (f" (commit {commit})" if commit else "")
