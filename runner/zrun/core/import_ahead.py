"""Imports a program before its arguments are known, and then runs its `main` as if it had just been started.

Run as `python -P -m zrun.core.import_ahead SOCKET MODULE`, with a seekable file as stdout and stderr. The process sends
READY after the import, and gets two descriptors in return: a file with its Order, and its stdin. If it cannot carry
that out, it sends the error in the format of agent/shim/spawn.py. It exits if the socket closes first.
"""

import contextlib
import importlib
import json
import os
import socket
import sys
from pathlib import Path
from typing import Final, TypedDict

from zrun.core import env
from zrun.core.garbage import long_lived_objects
from zrun.core.host.private_files import open_append

READY: Final = b"ready"
_NOT_EXECUTED: Final = 127


class Order(TypedDict):
    """`argv` is a whole command line, `python -m MODULE ARGS`. `first_env` is what the process was started with."""

    argv: list[str]
    env: dict[str, str]
    first_env: dict[str, str]
    cwd: str
    log: str


def load(module: str) -> None:
    with long_lived_objects():
        importlib.import_module(module)


def run(module: str) -> None:
    sys.argv[0] = sys.modules[module].__file__ or module
    sys.modules[module].main()


def main() -> None:
    module = sys.argv[2]
    if getattr(sys.flags, "safe_path", False) and not env.get("PYTHONSAFEPATH"):
        sys.path.insert(0, str(Path.cwd()))  # as without -P
    with socket.socket(fileno=int(sys.argv[1])) as line:
        line.set_inheritable(False)
        load(module)
        line.sendall(READY)
        _, descriptors, _, _ = socket.recv_fds(line, 1, 2)
        if not descriptors:
            return
        try:
            _adopt(*descriptors)
        except OSError as error:
            line.sendall(json.dumps([error.errno, error.strerror, error.filename], default=str).encode())
            os._exit(_NOT_EXECUTED)
    run(module)


def _adopt(order_file: int, stdin: int) -> None:
    """Take on the order's streams, directory, environment and arguments. Raises OSError."""
    with os.fdopen(order_file, encoding="utf-8") as file:
        order: Order = json.load(file)
    sys.stdout.flush()
    printed = os.pread(2, os.fstat(2).st_size, 0)
    log = open_append(Path(order["log"]))
    for descriptor, number in ((stdin, 0), (log, 1), (log, 2)):
        os.dup2(descriptor, number)
    os.close(stdin)
    os.close(log)
    os.chdir(order["cwd"])
    first, now, final = order["first_env"], env.snapshot(), order["env"]
    changed = {name for name, _ in first.items() ^ now.items()}  # by the interpreter or an import
    if any(first.get(name) != final.get(name) for name in changed):  # they might change the final value differently
        os.execve(order["argv"][0], order["argv"], final)  # noqa: S606
    env.replace_all({name: value for name, value in final.items() if name not in changed} | env.select(changed))
    with contextlib.suppress(OSError):  # a full disk
        os.write(2, printed)
    sys.orig_argv, sys.argv[1:] = order["argv"], order["argv"][3:]


if __name__ == "__main__":
    main()
