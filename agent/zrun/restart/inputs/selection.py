"""Says by its path whether a file can be an input of the job."""

import os
import re
import stat
import sys
from collections.abc import Iterable
from itertools import takewhile
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.formats.script_saves.file_types import Kind, is_cache, is_named_checkpoint, kind_of_name, may_accompany
from zrun.watch.process import own_modules

_MOST_NAMED: Final = 256
"""A pattern of the shell may name thousands of shards."""
_DOCUMENT_SUFFIXES: Final = (".md", ".markdown", ".rst", ".adoc")
_ARCHIVE_HEADER_BYTES: Final = 512
"""They hold the name of the first member that `torch.save` writes."""
_DOCUMENT_NAMES: Final = ("README", "LICENSE", "CHANGELOG")
_ASSIGNMENT: Final = re.compile(rb"^(export +)?[A-Z_][A-Z0-9_]* *=", re.MULTILINE)
_GENERATED_IN: Final = (
    env.RUN_DIR,
    env.SHM_DIR,
    "HF_HOME",
    "HF_MODULES_CACHE",
    "TORCHINDUCTOR_CACHE_DIR",
    "TRITON_CACHE_DIR",
)
"""The variables that name a folder of zrun's, or a library's cache."""
_TOOL_FOLDERS_IN: Final = ("XDG_CACHE_HOME", "XDG_STATE_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "TORCH_HOME")


class InputSelection:
    """Takes normalized absolute paths. `named` are the files on the command line.

    `roots` are the working directory and the script's folder. Settings may lie anywhere in their *projects*, as with
    Hydra's `../conf`, or in a named folder. What lies further away, such as a token, is not edited for an experiment.
    """

    def __init__(self, named: Iterable[str], roots: Iterable[str]) -> None:
        self.named = frozenset(named)
        self.roots = tuple(os.path.join(root, "") for root in roots)  # noqa: PTH118 - with a final slash
        places = (*self.roots, *env.select([env.PROJECT]).values())  # a job in a copy may still read the original
        self._projects = tuple(os.path.join(_find_project(Path(place)), "") for place in places)  # noqa: PTH118
        folders = (name for name in sorted(self.named)[:_MOST_NAMED] if _is_own_folder(name))
        spellings = {f"{path}/": folder for folder in folders for path in (folder, os.path.realpath(folder))}
        self._outer_folders = {
            path: f"{folder}/"
            for path, folder in sorted(spellings.items(), reverse=True)
            if not any(path.startswith(project) or project.startswith(path) for project in self._projects)
        }
        """The named folders outside the projects, by each of their spellings. An inner one precedes its parent."""
        self._projects += tuple(spellings)
        self._module_folder = ""
        self._checkpoint_folders: set[Path] = set()
        """The folders, other than the roots, from which the process has read a checkpoint of `torch.save`."""

    def may_be_input(self, file: str) -> bool:
        if file.endswith(".pyc"):
            return False
        if file.endswith(".py"):
            return own_modules.is_user_file(file) and self._may_hold_modules(f"{file.rpartition('/')[0]}/")

        root, inner_path = self._split_at_root(file)
        if file in self.named:
            return not file.startswith(("/dev/fd/", "/dev/std", "/proc/"))
        if not root:
            project = max((project for project in self._projects if file.startswith(project)), key=len, default="")
            if not project or self._lies_in(file, (sys.prefix, sys.base_prefix, *map(env.get, _TOOL_FOLDERS_IN))):
                return False
            inner_path = f"/{file.removeprefix(project)}"
        # Hidden folders and installed packages have the settings of tools.
        folder = inner_path.rpartition("/")[0]
        is_of_tool = "/." in folder or "-packages/" in inner_path or file.startswith(f"{sys.base_prefix}/lib/")
        return not is_of_tool and not is_cache(inner_path) and not self._is_generated(file)

    def _may_hold_modules(self, folder: str) -> bool:
        """Only the latest folder that may is remembered, since a script can name a cache at any time."""
        if folder != self._module_folder:
            _, inner_path = self._split_at_root(folder)
            if is_cache(inner_path) or "/transformers_modules/" in inner_path or self._is_generated(folder):
                return False
            self._module_folder = folder
        return True

    def _split_at_root(self, path: str) -> tuple[str, str]:
        """The project itself may lie in a folder such as ~/.cache, so only the rest of the path tells what it is."""
        root = max((root for root in self.roots if path.startswith(root)), key=len, default="")
        return root, f"/{path.removeprefix(root)}" if root.strip("/") else path

    def may_be_source(self, file: str) -> bool:
        """Whether a later launch compares such a settings file: a named one, or one below the working directory."""
        if file in self.named:
            return True
        if not file.startswith(self.roots[0]) or self._lies_in(file, [env.get(env.RUN_DIR)]):
            return False
        parts = file.removeprefix(self.roots[0]).split("/")
        return not any(part.startswith(".") or part in ("site-packages", "__pycache__") for part in parts)

    def is_outside(self, file: str) -> bool:
        """Whether the file is no module, lies outside the roots, and is named by no argument."""
        return not (file.startswith(self.roots) or file in self.named or file.endswith(".py"))

    def is_far(self, file: str) -> bool:
        """Whether it also lies outside the projects, and so is no input. This is much quicker than `may_be_input`."""
        return self.is_outside(file) and not file.startswith(self._projects)

    def find_outer_folder(self, path: str) -> str:
        """Return the innermost named folder outside the projects that holds or is the path, with a slash, or ""."""
        return next((folder for start, folder in self._outer_folders.items() if f"{path}/".startswith(start)), "")

    def links_away(self, file: str) -> bool:
        """Whether a link leads from outside the roots to what is no input, as to Kubernetes' rotating secrets."""
        return self.is_outside(file) and not self.may_be_input(os.path.realpath(file))

    def is_signal(self, file: str, content: bytes) -> bool:
        """Whether it is a hidden file by which another process may steer the job. One like `.env` sets variables."""
        is_hidden = file.rpartition("/")[2].startswith(".") and not file.endswith(".py")
        return is_hidden and file not in self.named and not _ASSIGNMENT.search(content)

    def may_be_data(self, file: str, beginning: bytes, *, sees_saves: bool) -> bool:
        """Whether a large or binary file is neither a checkpoint nor a cache, which other processes may rewrite.

        A file of `torch.save` may be data if it has no weights, and the process `sees_saves` of the job's own.
        But beside a checkpoint it is a part of that, like a scheduler's state.
        """
        path = Path(file)
        is_checkpoint = kind_of_name(path) is not Kind.OTHER
        if b"/data.pkl" in beginning[:_ARCHIVE_HEADER_BYTES]:
            has_such_name = is_named_checkpoint(path) or kind_of_name(path.with_suffix(".pkl")) is not Kind.OTHER
            is_checkpoint = has_such_name or b"weight" in beginning or path.parent in self._checkpoint_folders
            if is_checkpoint and f"{path.parent}/" not in self.roots:
                self._checkpoint_folders.add(path.parent)
            is_checkpoint |= not sees_saves
        return not is_checkpoint and "cache" not in f"{path.parent.name}/{path.name}".lower()

    def is_of_checkpoint(self, file: str) -> bool:
        """Whether a small file accompanies a checkpoint in its folder, as in `checkpoint-500/config.json`."""
        path = Path(file)
        is_in_checkpoint = is_named_checkpoint(path.parent) and f"{path.parent}/" not in self.roots
        return is_in_checkpoint and may_accompany(path) and file not in self.named

    def needs_own_reader(self, file: str) -> bool:
        """Whether the file is an input only if the user's own code reads it, as a prompt. No argument names it."""
        name = file.rpartition("/")[2]
        is_prose = name.endswith(_DOCUMENT_SUFFIXES) or name.removesuffix(".txt") in _DOCUMENT_NAMES
        return is_prose and file not in self.named

    def _is_generated(self, file: str) -> bool:
        return self._lies_in(file, map(env.get, _GENERATED_IN))

    def _lies_in(self, file: str, places: Iterable[str]) -> bool:
        folders = (f"{absolute(folder)}/" for folder in places if folder)
        # A folder that holds the whole project is no mere cache.
        return any(file.startswith(folder) and not self.roots[0].startswith(folder) for folder in folders)


def _find_project(root: Path) -> Path:
    """Return the Git repository that holds the folder, or else its parent. Neither may be a common folder."""
    folders = list(takewhile(lambda folder: not _is_common(folder), (root, *root.parents)))
    repositories = (folder for folder in folders if os.path.exists(folder / ".git"))  # noqa: PTH110 - never raises
    return next(repositories, root.parent if root.parent in folders else root)


def _is_own_folder(name: str) -> bool:
    is_folder = os.path.isdir(name)  # noqa: PTH112 - never raises
    return is_folder and not is_cache(f"{name}/") and not _is_common(Path(name))


def _is_common(folder: Path) -> bool:
    """Whether it holds unrelated things: the home directory, a folder above that, or one for all users, like /tmp."""
    try:
        home = Path.home()
        is_above_home = home.is_relative_to(folder) or home.resolve().is_relative_to(folder)
        return is_above_home or bool(folder.stat().st_mode & stat.S_ISVTX)
    except OSError:
        return True
    except RuntimeError:  # the user has no home directory, as in some containers
        return folder == folder.parent


def absolute(name: str) -> str:
    """Like `os.path.abspath`, but quicker for a plain name, since each file that the script opens comes here."""
    try:
        path = name if name.startswith("/") else f"{os.getcwd()}/{name}"  # noqa: PTH109
        return os.path.abspath(name) if "/." in path or "//" in path or path.endswith("/") else path  # noqa: PTH100
    except OSError:  # the working directory was removed
        return name
