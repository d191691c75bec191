"""Three nodes that hold a job's real snapshots, serve and mirror them as agents do, and run real writers."""

import asyncio
import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
import threading
from dataclasses import dataclass
from pathlib import Path

from tests.forking import fork_server
from tests.storage_faults.attempts import NO_FAULT, Job, Operation, Plan
from tests.worker.stage import until

from zrun.agent.net.snapshot_mirror import MirrorSource, sync_snapshots
from zrun.agent.net.snapshot_server import SnapshotServer
from zrun.core import env
from zrun.core.host.syscalls import anonymous_file
from zrun.core.ipc.peer_snapshots import Peers
from zrun.core.ipc.settings import RankSettings
from zrun.core.ipc.snapshots import SNAPSHOT_SLOTS, file_name, list_snapshot_files, read_sealed

NODES = 3
NEWEST_STEP = 5
_KEY = "5" * 64


class Node:
    """A process holds the slots of one rank and of its neighbour's mirror, as the shim does."""

    def __init__(self, number, loop, stack):
        self.number = number
        self.neighbour = (number - 1) % NODES
        slots = [anonymous_file(file_name(rank, kind)) for rank in (number, self.neighbour) for kind in SNAPSHOT_SLOTS]
        holder = stack.enter_context(subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=slots))
        stack.callback(holder.kill)
        for slot in slots:
            os.close(slot)
        self.memory = f"/proc/{holder.pid}/fd"

        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            self.port = probe.getsockname()[1]
        self.server = SnapshotServer()
        asyncio.run_coroutine_threadsafe(self.server.open("127.0.0.1", self.port), loop).result()
        stack.callback(loop.call_soon_threadsafe, self.server.close)
        self.show_writer(None)

    def show_writer(self, status_file):
        self.server.serve({_KEY: self.memory}, writers={_KEY: status_file})

    def unseal(self, step):
        for path in list_snapshot_files(self.memory)[self.number].values():
            if read_sealed(path).header["step"] == step:
                os.truncate(path, 0)


@dataclass
class Write:
    """What one node's writer has done. One that was killed has no result."""

    operations: list[Operation]
    output: str

    @property
    def result(self):
        lines = [line for line in self.output.splitlines() if line.startswith("{")]
        return json.loads(lines[-1]) if lines else None

    @property
    def ranks(self):
        names = (Path(operation.path).name for operation in self.operations if operation.function == "write")
        return {int(name.split(".")[0].removeprefix("rank-")) for name in names if name.endswith(".safetensors")}


class Allocation(Job):
    """A Session whose ranks, one to a node, have died after NEWEST_STEP with only step 0 on disk.

    The ranks' weights differ, so every node's part is needed. Later attempts have no memory, as after a requeue.
    """

    def __init__(self, prepared, folder, stack):
        super().__init__(prepared, folder / "job", "session", NODES)
        self.reference = Job(prepared, folder / "reference", "session", NODES).attempt(Plan(dies_in=NEWEST_STEP + 3))

        loop = stack.enter_context(_event_loop())
        self.nodes = [Node(number, loop, stack) for number in range(NODES)]
        self._closed_port = stack.enter_context(socket.socket())
        self._closed_port.bind(("127.0.0.1", 0))

        self.has_memory = True
        attempt = self.attempt(Plan(dies_in=NEWEST_STEP + 1))
        assert len(attempt.weights()) == NEWEST_STEP, attempt.output
        self.has_memory = False
        self._copy = shutil.copytree(self.storage, folder / "copy")

    def reset_storage(self):
        shutil.rmtree(self.storage)
        shutil.copytree(self._copy, self.storage)
        self.number = 1

    def mirror(self):
        for node in self.nodes:
            ranks = range(node.neighbour, node.neighbour + 1)
            source = MirrorSource("", "127.0.0.1", self.nodes[node.neighbour].port, _KEY, ranks, attempt=1)
            assert sync_snapshots(source, node.memory, [node.number], lambda: 1 << 30).step

    def _prepare_rank(self, rank, plan):
        variables = super()._prepare_rank(rank, plan)
        if self.has_memory:
            settings = RankSettings(save_every_steps=100, save_every_explicit=True, memory_every="1")
            variables |= {"ZRUN_SETTINGS": settings.to_json(), "GROUP_RANK": rank, "GROUP_WORLD_SIZE": NODES}
            variables |= self._memory_variables(rank, range(NODES))
        return variables

    def _memory_variables(self, number, reachable):
        addresses = [self._closed_port.getsockname()] * NODES
        for peer in reachable:
            addresses[peer] = ("127.0.0.1", self.nodes[peer].port)
        return {env.MEMORY: self.nodes[number].memory, env.PEERS: Peers(_KEY, addresses).to_json()}

    def write(self, views, point=NO_FAULT):
        """Run the first attempt's writer on each node in `views`, which has the nodes that it can reach."""
        shutil.rmtree(self.node)
        self.node.mkdir()
        for number in views:
            self.nodes[number].show_writer(self.node / f"status-{number}")
        writers = {}

        def have_ended():
            ended = [number for number, writer in writers.items() if writer.poll() is not None]
            for number in ended:
                self.nodes[number].show_writer(None)
            return len(ended) == len(writers)

        try:
            for number, reachable in views.items():
                writers[number] = self._start_writer(number, reachable, point)
            until("the writers end", have_ended)
        finally:
            for writer in writers.values():
                writer.kill()
                writer.wait()

        operations = self._collect().operations
        return {number: Write(operations[number], (self.node / f"writer-{number}").read_text()) for number in views}

    def _start_writer(self, number, reachable, point):
        variables = {env.CHECKPOINT_DIR: self.checkpoints, env.ATTEMPT: 1, env.JOB: "toy-1234", env.NAME: "toy"}
        variables |= self._memory_variables(number, reachable) | self._script_variables(number, point)
        environment = self.variables | {name: str(value) for name, value in variables.items()}
        command = [sys.executable, "-m", "zrun.state.snapshot.persist", str(number), self.node / f"status-{number}"]
        with (self.node / f"writer-{number}").open("w") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            return fork_server.Popen(command, server=self.server, env=environment, cwd=self.folder, **streams)

    def resume(self, last_step=NEWEST_STEP + 1):
        """Run the next attempt, check its weights, and return the step from which it has continued."""
        attempt = self.attempt(Plan(dies_in=last_step + 1))
        for rank in range(NODES):
            assert attempt.weights(rank), attempt.output
            assert attempt.weights(rank).items() <= self.reference.weights(rank).items()
        return min(attempt.weights()) - 1


@contextlib.contextmanager
def _event_loop():
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield loop
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.run_until_complete(loop.shutdown_default_executor())
        loop.close()
