"""Keeps a rank's pipe or terminal readable after the shim has gone, for the strays that write to it.

Without a reader, a stray's next write would fail or kill it. So `cat` takes the shim's place, and ends when the last
writer does. Standard library only.
"""

import os
import subprocess
from typing import Final

_DISCARD_REST: Final = "exec cat >/dev/null"
"""As during the job, a closed terminal or a full disk must not harm the writers."""
_TO_STDOUT: Final = f"cat; {_DISCARD_REST}"
_TO_FILE: Final = (
    f'umask 077; if IFS= read -r line || [ -n "$line" ]; then {{ printf "%s\\n" "$line"; cat; }} >>"$1"; fi; '
    f"{_DISCARD_REST}"
)
"""The shell opens the file, whose storage may stall, and does so only if there is output."""


def start_copying(reader: int, console_stream: int | None, log: str) -> None:
    """Copy from `reader` to the user's stream, or without one to the file `log`. Raises OSError."""
    os.set_blocking(reader, True)
    arguments = [_TO_FILE, "sh", log] if console_stream is None else [_TO_STDOUT]
    subprocess.Popen(
        ["/bin/sh", "-c", *arguments],
        stdin=reader,
        stdout=subprocess.DEVNULL if console_stream is None else console_stream,
        stderr=subprocess.DEVNULL,
        cwd="/",
        env={"PATH": os.pathsep.join([os.defpath, *os.get_exec_path()])},
        start_new_session=True,
    )
