"""A network namespace with only loopback, so that a public program can neither download nor report anything."""

import contextlib
import os
import subprocess
import sys

import pytest

LIST_INTERFACES = "import socket; print(*(name for _, name in socket.if_nameindex()))"


@contextlib.contextmanager
def loopback_namespace():
    """Yield the words that go before a command so that it runs in the namespace, with the same pid and user."""
    is_root = os.geteuid() == 0
    create = ["unshare", "--net", *([] if is_root else ["--map-current-user", "--keep-caps"])]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([*create, "sh", "-c", "ip link set lo up && echo && exec cat"], text=True, **pipes) as holder:
        if not holder.stdout.readline():
            reason = holder.stderr.read().strip()
            pytest.fail(f"a network namespace needs `ip`, and root or user namespaces: {reason}", pytrace=False)
        user = [] if is_root else ["--user", "--preserve-credentials"]
        inside = ("nsenter", f"--target={holder.pid}", "--net", *user)
        interfaces = subprocess.check_output([*inside, sys.executable, "-c", LIST_INTERFACES], text=True)
        assert interfaces.split() == ["lo"]
        yield inside
