"""Builds and loads the optional native library, a fast CRC-32. It depends on neither torch nor Python.

The user builds it by running this module. It is cached in `$XDG_CACHE_HOME/zrun/native/` per architecture and source.
Jobs only load it.
"""

import ctypes
import hashlib
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.host import trust
from zrun.core.host.private_files import make_folder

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
    make_folder(path.parent)
    if problem := trust.why_untrusted(path.parent):
        return problem

    # Build in a temporary folder and then rename, so that no job loads a partly written library.
    build_folder = Path(tempfile.mkdtemp(prefix=".building-", dir=path.parent))
    library = build_folder / path.name
    command = [compiler, "-std=c++17", "-O2", "-fPIC", "-shared", str(_SOURCE), "-o", str(library)]
    try:
        process = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
        if process.returncode:
            error_lines = (line for line in process.stderr.splitlines() if "error" in line)
            first_error = next(error_lines, process.stderr.strip()[-200:])
            return f"{compiler} exited with code {process.returncode}: {first_error}"
        library.chmod(0o700)
        library.rename(path)
    except OSError as error:
        return f"{compiler}: {error}"
    finally:
        shutil.rmtree(build_folder, ignore_errors=True)
    return ""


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
