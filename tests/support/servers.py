"""Runs a server on loopback for the duration of a test."""

import socket
import subprocess
import time
from contextlib import ExitStack, contextmanager

import psutil


def free_ports(count):
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


@contextmanager
def listening(command, port, log, env):
    """Start `command` in the directory of `log`, and wait until something listens on `port`."""
    with log.open("w") as output:
        process = subprocess.Popen(command, cwd=log.parent, env=env, stdout=output, stderr=output)
    try:
        deadline = time.monotonic() + 120
        while not any(one.status == "LISTEN" and one.laddr.port == port for one in psutil.net_connections("tcp4")):
            assert process.poll() is None, log.read_text()
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.2)
        yield
    finally:
        process.kill()
        process.wait()
