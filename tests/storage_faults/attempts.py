"""Runs a job's attempts as real ranks on storage that fails, and takes the part of the agent and the coordinator.

The ranks are forked from a process that has imported torch, Trainer and zrun, so an attempt takes a fraction of a second.
There is no shim, and so no snapshot that could hide the loss of a checkpoint.
"""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

from tests.forking import fork_server
from tests.worker.stage import until
from torch.distributed import TCPStore

from zrun.core.ipc.events import RankEventReader
from zrun.core.ipc.heartbeat import StopKind, create_heartbeat, heartbeat_path
from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.core.ipc.settings import RankSettings

HERE = Path(__file__).parent
SAVE_EVERY = 2


@dataclass(frozen=True)
class Plan:
    """The steps at which something happens in an attempt."""

    preempted_after: int = 0
    saves_after: int = 0
    """Trainer's own save."""
    dies_in: int = 0
    raises_in: int = 0
    only_model: bool = False
    refuses_output: bool = False
    """The script raises if its output folder exists."""


class Point(NamedTuple):
    """A fault in the nth `call` of a C function on a path, which is a pattern."""

    fault: str = "none"
    function: str = ""
    path: str = ""
    call: int = 0
    rank: int = 0


NO_FAULT = Point()


class Operation(NamedTuple):
    """A line in the log of failing_storage.c."""

    function: str
    effect: str
    outcome: str
    path: str


@dataclass
class Attempt:
    """What an attempt has done. The lists are by rank."""

    operations: list[list[Operation]]
    records: list[list[dict]]
    events: list[list[dict]]
    output: str

    def weights(self, rank=0):
        return {record["step"]: record["weights"] for record in self.records[rank] if "step" in record}

    def events_of(self, kind):
        return [event for events in self.events for event in events if event["kind"] == kind]

    @property
    def errors(self):
        return [event for event in self.events_of("last-words") if event["final"]]

    @property
    def was_refused(self):
        return any(error.get("code") == "set-up-retried" for error in self.errors)


@contextlib.contextmanager
def prepared_process(folder, loop):
    """Yield a fork server for ranks with this loop, and their environment."""
    library = folder / "failing_storage.so"
    subprocess.run(["gcc", "-shared", "-fPIC", "-o", library, HERE / "failing_storage.c", "-ldl"], check=True)
    variables = {name: os.environ[name] for name in ("HOME", "PATH", "PYTHONPATH") if name in os.environ}
    variables |= {"LD_PRELOAD": str(library), "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}

    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        command = [
            sys.executable,
            "-c",
            "import tests.storage_faults.server as s; s.main()",
            str(theirs.fileno()),
            loop,
        ]
        process = subprocess.Popen(command, env=variables, cwd=HERE.parents[1], pass_fds=[theirs.fileno()])
    try:
        yield fork_server.Server(ours, variables), variables
    finally:
        ours.close()
        process.kill()
        process.wait()


def _is_over(processes):
    """A rank that has lost its peer may wait for long, so the agent ends it."""
    statuses = [process.poll() for process in processes]
    return None not in statuses or -signal.SIGKILL in statuses


class Job:
    """Its run directory and its output are in `storage`. All else is on the node, where nothing fails."""

    def __init__(self, prepared, folder, loop, ranks=1, bucket=""):
        self.server, self.variables = prepared
        self.folder = folder
        self.loop = loop
        self.ranks = ranks
        self.bucket = bucket
        self.storage = folder / "storage"
        self.checkpoints = self.storage / "run" / "checkpoints"
        self.node = folder / "node"
        self.number = 0
        self.cause = ""

    def attempt(self, plan, point=NO_FAULT, *, under_zrun=True):
        self.number += 1
        shutil.rmtree(self.node, ignore_errors=True)
        self.node.mkdir(parents=True)
        self._attempt_folder().mkdir(parents=True)
        rendezvous = {}
        if self.ranks > 1:
            store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
            rendezvous = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": store.port, "TORCHELASTIC_USE_AGENT_STORE": True}

        processes = []
        try:
            for rank in range(self.ranks):
                variables = self._script_variables(rank, point) | rendezvous
                if under_zrun:
                    variables |= self._prepare_rank(rank, plan)
                processes.append(self._start(plan, variables, under_zrun))
            until("the ranks end", lambda: _is_over(processes))
        finally:
            for process in processes:
                process.kill()
                process.wait()

        attempt = self._collect()
        self.cause = f"incident {self.number}: {'refusal' if attempt.was_refused else 'crash'}"
        return attempt

    def _attempt_folder(self):
        return self.storage / "run" / "node-0" / f"attempt-{self.number}"

    def _script_variables(self, rank, point):
        fault = point if point.rank == rank else NO_FAULT
        variables = {
            "RANK": rank,
            "WORLD_SIZE": self.ranks,
            "RECORD": self.node / f"record-{rank}",
            "OUTPUT": self.storage / "out",
            "STORAGE_LOG": self.node / f"operations-{rank}",
            "STORAGE_FAULT": fault.fault,
            "STORAGE_FUNCTION": fault.function,
            "STORAGE_PATH": fault.path,
            "STORAGE_CALL": fault.call,
            "STORAGE_BUCKET": self.bucket,
            "STORAGE_ROOT": f"{self.storage}/",  # last, because it switches the library on
        }
        if self.ranks > 1:
            variables |= {"LOCAL_RANK": rank, "LOCAL_WORLD_SIZE": self.ranks}
        return variables

    def _prepare_rank(self, rank, plan):
        heartbeat = heartbeat_path(self.node, rank)
        create_heartbeat(heartbeat, rank, self.number, time.time())
        if plan.preempted_after:
            with contextlib.closing(HeartbeatReader(heartbeat)) as reader:
                reader.write_order(StopKind.STOP, 1, plan.preempted_after, 1, time.time() + 600)

        retention = {"keep_last": 1} if self.loop == "session" else {}  # Trainer's stay a cache
        settings = RankSettings(save_every_steps=SAVE_EVERY, save_every_explicit=True, **retention)
        return {
            "ZRUN_SHM_DIR": self.node,
            "ZRUN_SPOOL_DIR": self.node,
            "ZRUN_RUN_DIR": self.storage / "run",
            "ZRUN_ATTEMPT_DIR": self._attempt_folder(),
            "ZRUN_CHECKPOINT_DIR": self.checkpoints,
            "ZRUN_ATTEMPT": self.number,
            "ZRUN_RESTART_CAUSE": self.cause,
            "ZRUN_JOB": "toy-1234",
            "ZRUN_NAME": "toy",
            "ZRUN_SETTINGS": settings.to_json(),
        }

    def _start(self, plan, variables, under_zrun):
        worker = ["-m", "zrun.worker"] if under_zrun else []
        command = [sys.executable, *worker, HERE / "train.py", self.loop, json.dumps(asdict(plan))]
        environment = self.variables | {name: str(value) for name, value in variables.items()}
        with (self.node / "start.err").open("a") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            return fork_server.Popen(command, server=self.server, env=environment, cwd=self.folder, **streams)

    def _collect(self):
        attempt = Attempt([], [], [], "".join(path.read_text() for path in sorted(self.node.glob("*.err"))))
        for rank in range(self.ranks):
            attempt.operations.append([Operation(*line.split(" ", 3)) for line in self._lines(f"operations-{rank}")])
            attempt.records.append([json.loads(line) for line in self._lines(f"record-{rank}")])
            attempt.events.append(RankEventReader(self.node / f"rank-{rank}.notes").read())
        return attempt

    def _lines(self, name):
        path = self.node / name
        return path.read_text().splitlines() if path.exists() else []
