"""Keeps a rank's pipe or terminal readable after the shim has gone, for the strays that write to it.

Without a reader, a stray's next write would fail or kill it. So `cat` takes the shim's place, and ends when the last
writer does. Standard library only.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Final, NamedTuple

from zrun.core.host import syscalls

_DISCARD_REST: Final = "exec cat >/dev/null"
"""As during the job, a closed terminal or a full disk must not harm the writers."""
_TO_STDOUT: Final = f"cat; {_DISCARD_REST}"
_TO_FILE: Final = (
    "umask 077; log=$1; shift; "
    'if IFS= read -r line || [ -n "$line" ]; then { printf "%s\\n" "$line"; cat; } | "$@" >>"$log"; fi; '
    f"{_DISCARD_REST}"
)
"""The shell opens the file, whose storage may stall, and starts the filter. It does so only if there is output."""
_REDACTING_FILTER: Final = (sys.executable, "-I", "-S", str(Path(__file__).with_name("late_redaction.py")))


class LateLog(NamedTuple):
    """The file for the strays' output."""

    path: str
    secret_forms: list[str]
    """The spellings of the job's secrets, longest first."""


def start_copying(reader: int, console_stream: int | None, log: LateLog) -> None:
    """Copy from `reader` to the user's stream, or without one to the file `log`. Raises OSError."""
    os.set_blocking(reader, True)
    if console_stream is not None:
        _start_shell([_TO_STDOUT], reader, console_stream)
    elif not log.secret_forms:
        _start_shell([_TO_FILE, "sh", log.path, "cat"], reader, subprocess.DEVNULL)
    else:
        with os.fdopen(syscalls.anonymous_file("zrun-secrets"), "w") as forms:  # `ps` would show arguments
            json.dump(log.secret_forms, forms)
            forms.flush()
            arguments = [_TO_FILE, "sh", log.path, *_REDACTING_FILTER, str(forms.fileno())]
            _start_shell(arguments, reader, subprocess.DEVNULL, inherited=(forms.fileno(),))


def _start_shell(arguments: list[str], stdin: int, stdout: int, inherited: tuple[int, ...] = ()) -> None:
    subprocess.Popen(
        ["/bin/sh", "-c", *arguments],
        stdin=stdin,
        stdout=stdout,
        stderr=subprocess.DEVNULL,
        pass_fds=inherited,
        cwd="/",
        env={"PATH": os.pathsep.join([os.defpath, *os.get_exec_path()])},
        start_new_session=True,
    )
