"""Runs the process that writes the job's newest snapshot to disk, and reads its result."""

import contextlib
import json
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
    """The shim starts it with the ranks' interpreter and environment, which may hold the storage's credentials.

    Its output goes to node-local storage, because a full run directory is one of the errors that it has to report.
    """

    def __init__(self, job: Job) -> None:
        self._job = job
        self._request = 0

    def start(self, request: int, node_rank: int, environment: dict[str, str]) -> None:
        job = self._job
        assert job.shim is not None
        self._request = request
        argv = [torchrun.python_of(job.spec), "-m", "zrun.state.snapshot.persist", str(node_rank)]
        # Not in the working directory, where a file such as queue.py would shadow a standard module.
        job.shim.spawn(NAME, argv, environment, str(self._log.parent), self._log, None)

    def ended(self, exit_status: ProcessExit) -> None:
        lines = self._job.tail(self._log)
        for line in reversed(lines if exit_status["exit_code"] == 0 else []):
            with contextlib.suppress(ValueError, TypeError):  # a library may print a warning at exit
                result = msgspec.convert(json.loads(line) | {"request": self._request}, Persisted)
                self._job.feed(e.SnapshotPersisted(result))
                return
        how = exit_status["signal"] or f"code {exit_status['exit_code']}"
        self.failed(": ".join([f"the writer ended with {how}", *lines[-1:]]))

    def failed(self, why: str) -> None:
        self._job.feed(e.SnapshotPersisted(Persisted(self._request, error=why)))

    @property
    def _log(self) -> Path:
        storage = self._job.storage
        return (storage.local.path or storage.node_dir) / f"persist-{self._job.boot}-{self._request}.log"
