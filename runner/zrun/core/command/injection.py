"""Gets entry/site/sitecustomize.py into the Python processes below a command, without writing to any environment.

Python finds it through PYTHONPATH, but shell scripts often assign to that. So a tiny preloaded library adds the entry
inside each interpreter, and the script sees only the user's own value. Without a C compiler, or if the user has
turned the library off, PYTHONPATH itself is set.

LD_PRELOAD and PYTHONPATH outlive the command, and sbatch and srun carry them to other nodes. So they name only zrun's
installation and the user's own cache, never a temporary folder.

A rank's subprocess that may upload gets entry/upload-site/sitecustomize.py in the same way, which only filters uploads.

The alternatives fail: scripts also assign to PATH, virtual environments ignore `usercustomize`, and a `.pth` file would
have to be written into the user's environment.
"""

import hashlib
import os
import shutil
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.host import trust
from zrun.core.host.compiling import compile_library
from zrun.core.interpreters import ENTRY
from zrun.core.ipc.command_folder import CommandFolder

_SITE: Final = ENTRY / "site"
_UPLOAD_SITE: Final = ENTRY / "upload-site"
_SITES: Final = (str(_SITE), str(_UPLOAD_SITE))
_LIBRARY_PREFIX: Final = "zrun-keep-path-"
_BUILD_S: Final = 20.0


def variables(folder: CommandFolder, given: Mapping[str, str]) -> dict[str, str]:
    """Return the variables to add to the environment `given`, so that launches below it are taken over."""
    return paths(given, folder.context().disable_hooks) | {env.COMMAND_DIR: str(folder.path)}


def paths(given: Mapping[str, str], disable_hooks: Collection[str]) -> dict[str, str]:
    """Return the variable to add to the environment `given`, so that Python finds zrun's `sitecustomize`."""
    library = None if "ld-preload" in disable_hooks else _library()
    return _search_path_variable(_SITE, library, without_injected_paths(given))


def upload_library() -> Path | None:
    """Return the library for `upload_variables`, or None if there can be none."""
    return _library(_UPLOAD_SITE)


def upload_variables(library: Path | None, given: Mapping[str, str]) -> dict[str, str]:
    """Return the variables to add to the environment `given`, so that uploads below it omit zrun's files."""
    return _search_path_variable(_UPLOAD_SITE, library, given)


def _search_path_variable(site: Path, library: Path | None, original: Mapping[str, str]) -> dict[str, str]:
    if library is not None:
        return {"LD_PRELOAD": _join(original.get("LD_PRELOAD"), str(library))}
    return {"PYTHONPATH": _join(str(site), original.get("PYTHONPATH"))}


def is_injected(given: Mapping[str, str]) -> bool:
    return without_injected_paths(given) != given


def without_injected_paths(given: Mapping[str, str]) -> dict[str, str]:
    """Return an environment without the entries that this module and the library have added."""
    original = {name: value for name, value in given.items() if name not in (env.INPUTS, env.ONLY_INPUTS)}
    for name in {"LD_PRELOAD", "PYTHONPATH"} & original.keys():
        search_path = original[name]
        if name == "LD_PRELOAD":  # it may also separate its entries with spaces
            search_path = search_path.replace(" ", ":")
        entries = search_path.split(":")
        kept = [entry for entry in entries if entry not in _SITES and _LIBRARY_PREFIX not in entry]
        if not kept:
            del original[name]
        elif kept != entries:
            original[name] = ":".join(kept)
    return original


def _join(*entries: str | None) -> str:
    return ":".join(filter(None, entries))


def _library(site: Path = _SITE) -> Path | None:
    """Return the library, which is built on first use, or None if it cannot be built, loaded or trusted."""
    source = _SITE / "keep_path.c"
    digest = hashlib.sha256(source.read_bytes() + bytes(site)).hexdigest()[:12]
    with suppress(OSError):
        path = trust.cache_folder(exported=True) / f"{_LIBRARY_PREFIX}{os.uname().machine}-{digest}.so"
        if {" ", ":"} & set(str(path)):  # LD_PRELOAD has no way to quote them
            return None
        if not path.exists() and compile_library(_compile_command(source, site), path, _BUILD_S):
            return None
        if trust.why_untrusted(path, exported=True):  # as when another user could replace it
            return None
        if os.statvfs(path).f_flag & os.ST_NOEXEC:  # no library can be loaded from a `noexec` mount
            return None
        return path
    return None


def _compile_command(source: Path, site: Path) -> list[str]:
    compiler = next(filter(None, map(shutil.which, ("cc", "gcc", "clang"))), "cc")
    # The path is passed as a list of byte values, which needs no quoting in C.
    macros = [f"-DSITE={','.join(map(str, bytes(site)))}", f"-DNEEDS_COMMAND={int(site == _SITE)}"]
    return [compiler, "-nostdlib", "-fno-stack-protector", *macros, str(source)]
