"""Writes the job's newest snapshot to disk, so that the ranks' last steps are not lost.

The work needs torch, so a separate process does it (zrun.state.snapshot.persist). decisions/snapshots.py says when.
"""

import contextlib
import json
import os
import signal
from pathlib import Path
from typing import Final

import msgspec

from zrun.agent.decisions import events as e
from zrun.agent.job.context import Job
from zrun.agent.launch import torchrun
from zrun.agent.shim.messages import SNAPSHOT_WRITER, ProcessExit
from zrun.wire.report import Persisted

NAME: Final = SNAPSHOT_WRITER


class SnapshotWriter:
    """Starts the writer's process, and reports its result to the state machine.

    The shim starts it with the ranks' interpreter and environment, which may hold the storage's credentials. Its output
    goes to node-local storage, because a full run directory is one of the errors that it has to report. A cancelled
    writer is killed and forgotten, since on stalled storage it may take long to exit.
    """

    def __init__(self, job: Job) -> None:
        self._job = job
        self._writer_count = 0
        """Counts the writers, so that each has its own log."""
        self._spawn_id: int | None = None
        """The shim's id of the writer whose result is awaited."""
        self._pid: int | None = None

    @property
    def status_file(self) -> Path:
        """Where the newest writer says what it works on."""
        return self._log_path.with_suffix(".status")

    def start(self, node_rank: int, environment: dict[str, str], *, beside_ranks: bool) -> None:
        job = self._job
        assert job.shim is not None
        self._writer_count += 1
        arguments = [str(node_rank), str(self.status_file)]
        if beside_ranks:
            arguments.append("--beside-ranks")
        argv = [torchrun.python_of(job.spec), "-m", "zrun.state.snapshot.persist", *arguments]
        # Not in the working directory, where a file such as queue.py would shadow a standard module.
        job.shim.start_writer(self._writer_count, argv, environment, str(self._log_path.parent), self._log_path)
        self._spawn_id = self._writer_count
        self._pid = None

    def handle_spawned(self, spawn_id: int, pid: int) -> None:
        """Take the shim's report that it has started a writer."""
        if spawn_id == self._spawn_id:
            self._pid = pid
        else:
            _kill(pid)  # it was cancelled before it had a pid

    def cancel(self) -> None:
        if self._pid is not None:
            _kill(self._pid)
        self._spawn_id = None
        self._pid = None

    def handle_exit(self, exit_status: ProcessExit) -> None:
        """Report the result, which the writer has printed as a line of JSON. Without that line, report a failure."""
        lines = self._job.read_log_tail(self._log_path)
        if exit_status["exit_code"] == 0:
            for line in reversed(lines):
                with contextlib.suppress(ValueError, TypeError):  # a library may print a warning at exit
                    self._report(exit_status["id"], msgspec.convert(json.loads(line) | {"request": 0}, Persisted))
                    return
        how = exit_status["signal"] or f"code {exit_status['exit_code']}"
        self.failed(exit_status["id"], ": ".join([f"the writer ended with {how}", *lines[-1:]]))

    def failed(self, spawn_id: int, why: str) -> None:
        self._report(spawn_id, Persisted(request=0, error=why))

    def _report(self, spawn_id: int, result: Persisted) -> None:
        """Pass on the result, unless the writer was cancelled. The state machine replaces its request number, 0."""
        if spawn_id != self._spawn_id:
            return
        self._spawn_id = None
        self._pid = None
        if result.error:
            self._job.log.error("cannot write the snapshot", error=result.error)
        else:
            self._job.log.info("snapshot writer ended", step=result.step, seconds=round(result.seconds, 2))
        self._job.feed(e.SnapshotPersisted(result))

    @property
    def _log_path(self) -> Path:
        storage = self._job.storage
        return (storage.local_folder.path or storage.node_dir) / f"persist-{self._job.boot}-{self._writer_count}.log"


def _kill(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
