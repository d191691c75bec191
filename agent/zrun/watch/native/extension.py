"""Builds and loads the optional native library: the collective recorder and a fast CRC-32.

The library is cached in `$XDG_CACHE_HOME/zrun/recorder/` per torch version, architecture and source. Ranks only load
it. Building is slow and needs a compiler, so the agent runs this module in the background.
"""

import ctypes
import hashlib
import platform
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

import torch

from zrun.core import env
from zrun.core.host import trust
from zrun.core.host.private_files import make_folder

_ABANDONED_S: Final = 3600.0
_BUILDING: Final = ".building-"
_SOURCES: Final = (Path(__file__).parents[1] / "collectives/recorder.cpp", Path(__file__).with_name("crc32.cpp"))


def cache_path() -> Path:
    """Return the cache path of the library for this torch version, architecture and source. Raises UntrustedError."""
    digest = hashlib.sha256(b"".join(source.read_bytes() for source in _SOURCES)).hexdigest()[:12]
    abi = int(torch._C._GLIBCXX_USE_CXX11_ABI)  # noqa: SLF001 - no public accessor
    return trust.cache_folder() / "recorder" / f"{torch.__version__}-{platform.machine()}-abi{abi}-{digest}.so"


def load() -> ctypes.CDLL | None:
    """Load the library. Return None if it is not built.

    Raises:
        OSError: If the library cannot be loaded.
        UntrustedError: If another user could have written the library.

    """
    path = cache_path()
    if not path.exists():
        return None
    if why := trust.why_untrusted(path):
        raise trust.UntrustedError(f"{why}; remove it so that zrun rebuilds the library")
    return ctypes.CDLL(str(path))


def build() -> str:
    """Compile the library. Return "" on success, or the reason for a failure, such as a missing compiler."""
    path = cache_path()
    compiler = env.get("CXX") or shutil.which("g++") or shutil.which("c++") or shutil.which("clang++")
    if compiler is None:
        return "no C++ compiler (g++, c++, clang++) was found"
    home = Path(torch.__file__).parent
    if not (home / "include/ATen").is_dir() and (Path(sys.base_prefix) / "include/ATen").is_dir():
        home = Path(sys.base_prefix)  # conda-forge installs libtorch and its headers into the environment's prefix
    make_folder(path.parent)
    if why := trust.why_untrusted(path.parent):
        return why
    _remove_abandoned_builds(path.parent)
    place = Path(tempfile.mkdtemp(prefix=_BUILDING, dir=path.parent))
    made = place / path.name
    command = [
        compiler,
        "-std=c++20",
        "-O2",
        "-fPIC",
        "-shared",
        "-DUSE_DISTRIBUTED",
        "-DUSE_C10D_GLOO",
        f"-D_GLIBCXX_USE_CXX11_ABI={int(torch._C._GLIBCXX_USE_CXX11_ABI)}",  # noqa: SLF001
        f"-I{home / 'include'}",
        f"-I{home / 'include/torch/csrc/api/include'}",
        *map(str, _SOURCES),
        "-o",
        str(made),
        f"-L{home / 'lib'}",
        "-ltorch_cpu",
        "-lc10",
        f"-Wl,-rpath,{home / 'lib'}",
    ]
    try:
        done = subprocess.run(
            command,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            env=env.snapshot() | {"TMPDIR": str(place)},
        )
        if done.returncode:
            first = next((line for line in done.stderr.splitlines() if "error" in line), done.stderr.strip()[-200:])
            return f"{compiler} exited with code {done.returncode}: {first}"
        made.chmod(0o700)
        made.rename(path)
    except OSError as error:
        return f"{compiler}: {error}"
    finally:
        shutil.rmtree(place, ignore_errors=True)
    return ""


def _remove_abandoned_builds(folder: Path) -> None:
    """Remove the directories of interrupted builds, which also hold the compiler's temporary files."""
    for begun in folder.glob(f"{_BUILDING}*"):
        if time.time() - begun.stat().st_mtime > _ABANDONED_S:
            shutil.rmtree(begun, ignore_errors=True)


def main() -> int:
    """Build the library if needed. Print its path and return 0, or print the error and return 1."""
    try:
        path = cache_path()
    except trust.UntrustedError as error:
        print(error, file=sys.stderr)
        return 1
    why = "" if path.exists() else build()
    print(why or path, file=sys.stderr if why else sys.stdout)
    return 1 if why else 0


if __name__ == "__main__":
    sys.exit(main())
