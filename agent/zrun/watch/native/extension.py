"""Builds and loads the optional native library, a fast CRC-32. It depends on neither torch nor Python.

The user builds it by running this module. It is cached in `$XDG_CACHE_HOME/zrun/native/` per architecture and source.
Jobs only load it.
"""

import ctypes
import hashlib
import platform
import shutil
import sys
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.host import trust
from zrun.core.host.compiling import compile_library

_SOURCE: Final = Path(__file__).with_name("crc32.cpp")


def cache_path() -> Path:
    """Return the cache path of the library for this architecture and source. Raises UntrustedError."""
    digest = hashlib.sha256(_SOURCE.read_bytes()).hexdigest()[:12]
    return trust.cache_folder() / "native" / f"crc32-{platform.machine()}-{digest}.so"


def load() -> ctypes.CDLL | None:
    """Load the library. Return None if it is not built.

    Raises:
        OSError: If the library cannot be loaded.
        UntrustedError: If another user could have written the library.

    """
    path = cache_path()
    if not path.exists():
        return None
    if problem := trust.why_untrusted(path):
        raise trust.UntrustedError(f"{problem}; remove the library, and build it again")
    return ctypes.CDLL(str(path))


def build() -> str:
    """Compile the library. Return "" on success, or the reason for a failure, such as a missing compiler."""
    path = cache_path()
    compiler = env.get("CXX") or shutil.which("g++") or shutil.which("c++") or shutil.which("clang++")
    if compiler is None:
        return "no C++ compiler (g++, c++, clang++) was found"
    return compile_library([compiler, "-std=c++17", "-O2", str(_SOURCE)], path)


def main() -> int:
    """Build the library if needed. Print its path and return 0, or print the error and return 1."""
    try:
        path = cache_path()
    except trust.UntrustedError as error:
        print(error, file=sys.stderr)
        return 1
    problem = "" if path.exists() else build()
    print(problem or path, file=sys.stderr if problem else sys.stdout)
    return 1 if problem else 0


if __name__ == "__main__":
    sys.exit(main())
