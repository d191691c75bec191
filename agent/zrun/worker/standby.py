"""A standby worker, which preloads a rank's imports, waits, and then becomes that rank in the next attempt.

It starts with the rank's environment, but has no heartbeat, event file or spool files until it is activated. It never
imports the user's code. startup/preload.py decides what it may import, and startup/pace.py how fast.

Imports dominate the restart of a small job. A fork server would use less memory, but native thread pools do not
reliably survive a fork, and all ranks would share one /proc/PID/environ. So the shim keeps one standby per rank,
outside the job's cgroup. It has the rank's environment from the start, because libraries read RANK and OMP_NUM_THREADS
at import. The CUDA context and compilation are not prepared.

If the attempt fails before the standby is ready, the shim asks it to hurry. On a job's only node, the standby then
finishes its imports at full speed, which is faster than a cold start. On several nodes, it stops after the current
import. The other nodes begin only once the first has ranks, so they would have to wait for its remaining imports.
"""

import sys

from zrun.core.storage import reads
from zrun.watch.process.own_modules import without_script_dir

with without_script_dir():
    import contextlib
    import gc
    import json
    import os
    import socket
    from pathlib import Path
    from typing import Any, Final

    from zrun.core import env
    from zrun.core.hooks import imported_copies
    from zrun.core.host.procfs import read_or_empty
    from zrun.core.ipc import descriptors as inherited
    from zrun.core.run_dir import ANY_NODE_RANK, LEFT_OUT_MODULES, NO_PRELOAD, WANTED
    from zrun.watch.rank.context import RankContext
    from zrun.worker import bootstrap
    from zrun.worker.startup import frozen_heap, import_record, store_host
    from zrun.worker.startup.pace import Pacer, hears_within
    from zrun.worker.startup.preload import NotPreloadableError, Preload

_MAX_MESSAGE_BYTES: Final = 4096


def main(arguments: list[str]) -> None:
    """Run a standby.

    `arguments` are the node's directory, optional flags, and the descriptor of the shim's socket.

    The standby sends the shim "ready". If a package turns out unsafe to preload, it sends "leave out PACKAGE" instead,
    and exits. The shim activates it with a message that carries a file with the rank's environment and arguments.
    """
    node_dir = Path(arguments[0])
    shim_socket = socket.socket(fileno=inherited.move_aside(int(arguments[-1])))
    # Fetch the descriptors that the rank inherits from the user's command, before an import can take their numbers.
    inherited.fetch()
    os.set_inheritable(shim_socket.fileno(), False)

    try:
        preload = _preload(node_dir, shim_socket, flags=set(arguments[1:-1]))
    except NotPreloadableError as error:
        shim_socket.sendall(f"leave out {error}".encode())
        return
    shim_socket.sendall(b"ready\n")

    # Wait for the activation, which carries up to two descriptors (see `_activate`).
    descriptors: list[int] = []
    while not descriptors:  # a request to hurry has none
        message, descriptors, _, _ = socket.recv_fds(shim_socket, _MAX_MESSAGE_BYTES, 2)
        if not message:
            return  # the shim has exited or no longer needs a standby
    shim_socket.close()
    _activate(descriptors, preload)


def _preload(node_dir: Path, shim_socket: socket.socket, flags: set[str]) -> Preload:
    """Repeat an earlier rank's imports. A node that has not run the job yet uses another node's record of them.

    The agent's `flags` are:

        NO_PRELOAD       Import nothing.
        WANTED           Import at full speed, without leaving the CPU to a running training.
        ANY_NODE_RANK    This is a spare node, so the standby does not know yet which rank it will be.
    """
    own_record = node_dir / import_record.FILE.format(env.of_rank("LOCAL_RANK", "0"))
    if NO_PRELOAD in flags:
        return Preload(own_record)

    def delays_other_nodes() -> bool:
        """Whether the job has other nodes, and the shim has said that the attempt has failed."""
        return has_other_nodes and hears_within(shim_socket, 0)

    has_other_nodes = env.of_rank("GROUP_WORLD_SIZE", "1") != "1"
    is_spare = ANY_NODE_RANK in flags
    is_paced = not (is_spare or WANTED in flags)  # a spare does not train
    record = own_record
    if not reads.exists(own_record):
        record = min(reads.glob(node_dir.parent, f"node-*/{own_record.name}"), default=own_record)
    preload = Preload(record, Pacer(shim_socket).pause) if is_paced else Preload(record)
    # These are the packages for which an earlier standby has answered "leave out".
    left_out = read_or_empty(node_dir / LEFT_OUT_MODULES).split()

    gc.disable()  # its passes over the growing heap would take a sixth of the imports' time
    with without_script_dir():
        preload.load(left_out, same_rank=not is_spare and record == own_record, must_stop=delays_other_nodes)
        warm_compiler()
    imported_copies.make_index()
    gc.collect()  # otherwise the imports make a full collection due during the script's set-up
    frozen_heap.freeze()
    gc.enable()
    return preload


def warm_compiler() -> None:
    """If the job uses Inductor, hash torch's source files now. Every lookup in the compile caches needs that key."""
    if "torch._inductor.compile_fx" in sys.modules:
        with contextlib.suppress(Exception):  # a private function; the first compilation calls it in any case
            sys.modules["torch._inductor.codecache"].torch_key()


def _activate(descriptors: list[int], preload: Preload) -> None:
    """Adopt the rank's environment and arguments, and run the normal bootstrap."""
    with os.fdopen(descriptors[0], encoding="utf-8") as file:
        config: dict[str, Any] = json.load(file)
    env.replace_all(config["env"])
    # The first rank also gets the listening socket of the rendezvous store.
    if len(descriptors) > 1:
        with without_script_dir():
            store_host.start(descriptors[1])
    workdir = Path.cwd()

    def start_over() -> None:
        """Run the rank in a new interpreter, because the preloaded imports do not fit what the script does."""
        os.chdir(workdir)
        os.execve(sys.executable, [sys.executable, "-m", "zrun.worker", *config["argv"]], config["env"])  # noqa: S606

    def hide_preloaded(rank: RankContext) -> bool:
        """Just before the script starts, take the preloaded modules out of sys.modules until it imports them."""
        imported_copies.drop_index()
        return preload.hide(rank, start_over)

    sys.argv[:] = [sys.argv[0], *config["argv"]]
    bootstrap.main(config["argv"], hide_preloaded)


if __name__ == "__main__":
    main(sys.argv[1:])
