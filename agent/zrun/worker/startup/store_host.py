"""Hosts the rendezvous store when an attempt starts without torchrun.

Like torchrun's store, it has a process of its own, so it does not depend on what the first rank imports or when it
exits. The first rank's standby forks it, and the shim adopts it and kills it with the rest of the attempt.

The store is native code, and torch's Python package would cost it as much time and memory as it costs a rank. So a
child first tries torch's native module alone. torch does not promise that this works: if the child ends without
serving, its parent imports all of torch and serves.
"""

import contextlib
import importlib.util
import os
import signal
import sys
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import ModuleType

from zrun.core import env
from zrun.core.ids import STORE_PROCESS_NAME


def start(listener: int) -> None:
    """Serve the store on a bound socket, which avoids a race for the port, and close the socket here."""
    # This is a double fork: the child forks the host and exits at once, so the shim adopts the host.
    if child := os.fork():
        os.close(listener)
        os.waitpid(child, 0)
        return
    try:
        os.setsid()
        # A scheduler such as Slurm signals every process of the job, and the store must outlast the ranks.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        if not os.fork():  # the script must not find a child that it did not start
            _host(listener)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)


def _host(listener: int) -> None:
    # Close all inherited files but the standard streams and the socket.
    os.closerange(3, listener)
    os.closerange(listener + 1, os.sysconf("SC_OPEN_MAX"))
    with contextlib.suppress(OSError):
        Path("/proc/self/comm").write_text(STORE_PROCESS_NAME)
    # If the standby has imported torch already, the native module alone would save nothing.
    if "torch" not in sys.modules and _serves_in_child(listener):
        os._exit(0)
    _serve(listener)


def _serves_in_child(listener: int) -> bool:
    """Fork a child that serves with the native module alone. Return False if it has ended instead."""
    reading, writing = os.pipe()
    if not (child := os.fork()):
        _load_native_module()
        _serve(listener, lambda: os.write(writing, b"1"))
    os.close(writing)
    if os.read(reading, 1):  # empty if the child has exited without writing
        return True
    os.waitpid(child, 0)
    return False


def _load_native_module() -> None:
    """Load `torch._C` with its distributed part, without running torch's `__init__.py`. It may raise anything."""
    spec = importlib.util.find_spec("torch")
    if spec is None:
        raise ModuleNotFoundError("No module named 'torch'")
    sys.modules["torch"] = importlib.util.module_from_spec(spec)
    sys.modules["torch.distributed"] = ModuleType("torch.distributed")
    importlib.import_module("torch._C")._c10d_init()  # noqa: SLF001 - as torch.distributed does


def _serve(listener: int, on_ready: Callable[[], object] = lambda: None) -> None:
    from torch._C._distributed_c10d import TCPStore

    address = env.of_rank("MASTER_ADDR") or "127.0.0.1"
    port = int(env.of_rank("MASTER_PORT") or 0)
    create = partial(TCPStore, address, port, is_master=True, wait_for_workers=False, master_listen_fd=listener)
    try:
        _store = create()
    except NotImplementedError:  # before torch 2.8, only the older server takes a bound socket
        _store = create(use_libuv=False)
    on_ready()
    while True:
        signal.pause()
