"""Makes a rank's native programs write their output line by line, for `logs.line_buffered`."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from zrun.core.errors import LaunchError
from zrun.spec.job import JobSpec

_STDBUF_PATHS: Final = (
    "/usr/libexec/coreutils/libstdbuf.so",
    "/usr/lib/coreutils/libstdbuf.so",
    "/usr/lib64/coreutils/libstdbuf.so",
    "/usr/local/libexec/coreutils/libstdbuf.so",
)


def find_stdbuf() -> str | None:
    """Return the path of libstdbuf.so, if it is installed."""
    return next((place for place in _STDBUF_PATHS if Path(place).is_file()), None)


def check_stdbuf(spec: JobSpec) -> None:
    """Raise LaunchError if logs.line_buffered is set and libstdbuf.so is missing."""
    if spec.logs.line_buffered and find_stdbuf() is None:
        raise LaunchError(
            "logs.line_buffered needs libstdbuf.so from GNU coreutils, which was not found in /usr/libexec/coreutils",
            "install coreutils on this node, or remove logs.line_buffered",
        )


def line_buffering_env(variables: Mapping[str, str]) -> dict[str, str]:
    """Return variables that line-buffer native programs, as stdbuf does. The job's own LD_PRELOAD is preserved.

    A C program that writes to a file otherwise buffers 4 KiB of output, which is lost if it is killed.
    """
    library = find_stdbuf()
    if library is None:
        return {}
    preloaded = variables.get("LD_PRELOAD", "")
    return {"LD_PRELOAD": f"{preloaded}:{library}" if preloaded else library, "_STDBUF_O": "L", "_STDBUF_E": "L"}
