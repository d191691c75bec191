"""Compiles a shared library into the user's cache."""

import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from zrun.core.host import trust
from zrun.core.host.private_files import make_folder


def compile_library(command: Sequence[str], path: Path, timeout_s: float | None = None) -> str:
    """Build the library `path`, and return "" or the reason for a failure.

    `command` is a compiler with its options and sources. Raises OSError if the folder of `path` cannot be written.
    """
    make_folder(path.parent)
    if problem := trust.why_untrusted(path.parent):
        return problem

    # Build in a temporary folder and then rename, so that no process loads a partly written library.
    with tempfile.TemporaryDirectory(prefix=".building-", dir=path.parent, ignore_cleanup_errors=True) as folder:
        library = Path(folder, path.name)
        try:
            process = subprocess.run(
                [*command, "-shared", "-fPIC", "-o", str(library)],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                errors="replace",
                timeout=timeout_s,
                check=False,
            )
            if process.returncode:
                error_lines = (line for line in process.stderr.splitlines() if "error" in line)
                first_error = next(error_lines, process.stderr.strip()[-200:])
                return f"{command[0]} exited with code {process.returncode}: {first_error}"
            library.chmod(0o700)
            library.replace(path)
        except (OSError, subprocess.TimeoutExpired) as error:
            return f"{command[0]}: {error}"
    return ""
