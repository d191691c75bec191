"""Reads eviction notices, in which a scheduler explains why it kills ranks on this node.

A hook writes one line, such as `evicted`, to `<run>/node-NODE/notice` or to the agent's notice file (`--notice-file`,
ZRUN_NOTICE_FILE) before or just after the kill. A notice applies only to the current attempt, and only to ranks killed
by an external signal. It never stops anything by itself.
"""

import contextlib
import time
from pathlib import Path
from typing import Final

from zrun.agent.decisions import events as e
from zrun.agent.job.runner import JobRunner
from zrun.core.host.storage_thread import StorageStalledError
from zrun.core.run_dir import RunFolder

LATE_S: Final = 2.0
"""A notice may arrive this long after the kill."""
SLACK_S: Final = 1.0
"""Tolerance for coarse file timestamps."""
MAX_LENGTH: Final = 200
AHEAD_S: Final = 60.0
"""A notice may arrive this long before the agent's SIGTERM."""


class NoticeReader:
    """Reads `node_file`, which applies to all jobs, and each job's own notice file in its run directory."""

    def __init__(self, node: str, node_file: Path | None) -> None:
        self._node = node
        self._node_file = node_file
        self._began: dict[str, tuple[int, float]] = {}
        """Each job's current attempt, and the Unix time at which it was first seen."""

    def poll(self, job: JobRunner) -> None:
        """Check for a notice. Called on every loop iteration, but reads files only just after an external kill."""
        record = job.machine.state.record
        name = job.config.job
        if self._began.get(name, (0, 0.0))[0] != record.attempt:
            self._began[name] = (record.attempt, time.time())

        # `signalled_unix` is when zrun itself signalled the rank. Without it, the signal came from outside.
        kill_times = [
            worker.ended_unix for worker in record.workers.values() if worker.signal and worker.signalled_unix is None
        ]
        if record.eviction_notice:
            return  # this attempt's notice has been read already
        if not kill_times or time.time() > max(kill_times) + LATE_S:
            return  # there is no recent kill to explain

        since = self._began[name][1] - SLACK_S
        with contextlib.suppress(StorageStalledError):
            if text := job.storage.thread.call(lambda: self._read(Path(job.config.run_dir), since)):
                job.feed(e.NoticeRead(text))

    def newest(self, unix: float) -> str:
        """Return the reason given for a shutdown of the node at time `unix`, or an empty string."""
        return _read_notice(self._node_file, unix - AHEAD_S)

    def _read(self, run_dir: Path, since: float) -> str:
        job_file = RunFolder(run_dir).preemption_notice_file(self._node)
        return _read_notice(job_file, since) or _read_notice(self._node_file, since)


def _read_notice(file: Path | None, since: float) -> str:
    """Return the file's first line, or "" if the file is missing, unreadable or older than the Unix time `since`."""
    with contextlib.suppress(OSError):
        if file is not None and file.stat().st_mtime >= since:
            with file.open(errors="replace") as lines:
                return " ".join(lines.readline(MAX_LENGTH).split())
    return ""
