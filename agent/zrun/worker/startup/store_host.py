"""Hosts the rendezvous store when an attempt starts without torchrun.

Like torchrun's store, it has a process of its own, so it does not depend on what the first rank imports or when it
exits. The first rank's standby forks it, and the shim adopts it and kills it with the rest of the attempt.
"""

import contextlib
import os
import signal
import traceback
from pathlib import Path

from zrun.core import env
from zrun.core.ids import STORE_PROCESS_NAME


def start(listener: int) -> None:
    """Serve the store on a bound socket, which avoids a race for the port, and close the socket here."""
    if child := os.fork():
        os.close(listener)
        os.waitpid(child, 0)
        return
    try:
        os.setsid()
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # a scheduler signals every process
        if not os.fork():  # the script must not find a child that it did not start
            _serve(listener)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)


def _serve(listener: int) -> None:
    os.closerange(3, listener)
    os.closerange(listener + 1, os.sysconf("SC_OPEN_MAX"))
    with contextlib.suppress(OSError):
        Path("/proc/self/comm").write_text(STORE_PROCESS_NAME)
    from torch._C._distributed_c10d import TCPStore

    address, port = env.get("MASTER_ADDR") or "127.0.0.1", int(env.get("MASTER_PORT") or 0)
    _store = TCPStore(address, port, is_master=True, wait_for_workers=False, master_listen_fd=listener)
    while True:
        signal.pause()
