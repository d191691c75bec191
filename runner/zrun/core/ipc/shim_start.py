"""Starts a shim. An agent does that, or a takeover process on its behalf (guests.py)."""

import subprocess
from collections.abc import Sequence

from zrun.core.interpreters import own_command


def start_shim(arguments: Sequence[str], control: int, beats: int, log: int) -> "subprocess.Popen[bytes]":
    """Start a shim in a session of its own. Raises OSError.

    The descriptors are the shim's ends of its `control` socket and of the pipe for keepalives (`beats`), and its `log`.
    """
    return subprocess.Popen(
        [*own_command("zrun.agent.shim.main"), *arguments, "--control", str(control), "--beats", str(beats)],
        pass_fds=(control, beats),
        start_new_session=True,
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=subprocess.STDOUT,
    )
