"""Says by its path whether a file can be an input of the job."""

import os
import re
import sys
from collections.abc import Iterable
from typing import Final

from zrun.core import env
from zrun.restart.script_saves.file_events import is_cache
from zrun.watch.process import own_modules

_DOCUMENT_SUFFIXES: Final = (".md", ".markdown", ".rst", ".adoc")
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
_SYSTEM_FOLDER: Final = re.compile(r"/(bin|boot|dev|etc|lib\w*|nix|opt|proc|run|sbin|snap|sys|tmp|usr|var)/")
_SETTINGS_SUFFIXES: Final = (".yaml", ".yml", ".json", ".jsonnet", ".toml", ".gin", ".ini", ".cfg", ".conf", ".env")


class InputSelection:
    """Takes normalized absolute paths. `named` are the files on the command line, and `roots` the project's folders."""

    def __init__(self, named: Iterable[str], roots: Iterable[str]) -> None:
        self.named = frozenset(named)
        self.roots = tuple(os.path.join(root, "") for root in roots)  # noqa: PTH118 - with a final slash

    def may_be_input(self, file: str) -> bool:
        if file.endswith(".pyc"):
            return False
        root = max((root for root in self.roots if file.startswith(root)), key=len, default="")
        # The project itself may lie in a folder such as ~/.cache.
        inner_path = f"/{file.removeprefix(root)}" if root.strip("/") else file
        if file.endswith(".py"):
            is_own = own_modules.is_user_file(file) and not is_cache(inner_path)
            return is_own and "/transformers_modules/" not in inner_path and not self._is_generated(file)

        if file in self.named:
            return not file.startswith(("/dev/fd/", "/dev/std", "/proc/"))
        if not root:
            shared = max((_find_shared_folder(file, root) for root in self.roots), key=len)
            if _is_of_machine(file, shared):
                return False
            inner_path = f"/{file.removeprefix(shared)}"
        # Hidden folders and installed packages have the settings of tools.
        folder = inner_path.rpartition("/")[0]
        is_of_tool = "/." in folder or "-packages/" in inner_path or file.startswith(f"{sys.base_prefix}/lib/")
        return not is_of_tool and not is_cache(inner_path) and not self._is_generated(file)

    def is_outside(self, file: str) -> bool:
        """Whether the file is no module, lies outside the project's folders, and is named by no argument."""
        return not (file.startswith(self.roots) or file in self.named or file.endswith(".py"))

    def links_away(self, file: str) -> bool:
        """Whether a link leads from outside the project to what is no input, as to Kubernetes' rotating secrets."""
        return self.is_outside(file) and not self.may_be_input(os.path.realpath(file))

    def is_signal(self, file: str, content: bytes) -> bool:
        """Whether it is a hidden file by which another process may steer the job. One like `.env` sets variables."""
        is_hidden = file.rpartition("/")[2].startswith(".") and not file.endswith(".py")
        return is_hidden and file not in self.named and not _ASSIGNMENT.search(content)

    def needs_own_reader(self, file: str) -> bool:
        """Whether the file is an input only if the user's own code reads it, as a prompt. No argument names it."""
        if self.is_outside(file):
            return not file.endswith(_SETTINGS_SUFFIXES)
        name = file.rpartition("/")[2]
        is_prose = name.endswith(_DOCUMENT_SUFFIXES) or name.removesuffix(".txt") in _DOCUMENT_NAMES
        return is_prose and file not in self.named

    def _is_generated(self, file: str) -> bool:
        folders = (f"{absolute(folder)}/" for folder in map(env.get, _GENERATED_IN) if folder)
        # A folder that holds the whole project is no mere cache.
        return any(file.startswith(folder) and not self.roots[0].startswith(folder) for folder in folders)


def _find_shared_folder(file: str, root: str) -> str:
    """Return the deepest folder above both, with a final slash."""
    start = os.path.commonprefix([file, root])  # noqa: RUF071 - cut back to a whole folder below
    return start[: start.rfind("/") + 1]


def _is_of_machine(file: str, shared: str) -> bool:
    """Whether a file outside the project belongs to the system or a tool. `shared` also holds the project."""
    name = file.rpartition("/")[2]
    if name.startswith(".") and name != ".env":  # such as ~/.bashrc
        return True
    if _SYSTEM_FOLDER.match(file) and shared.count("/") <= 2:  # but /opt/ml/conf belongs to /opt/ml/code
        return True
    folders = (f"{folder.rstrip('/')}/" for folder in (sys.prefix, sys.base_prefix, *map(env.get, _TOOL_FOLDERS_IN)))
    return any(file.startswith(folder) and not shared.startswith(folder) for folder in folders)


def absolute(name: str) -> str:
    try:
        return os.path.abspath(name)  # noqa: PTH100 - called for each file that the script opens
    except OSError:  # the working directory was removed
        return name
