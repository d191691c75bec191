"""Runs one job and watches it from outside, so that the measurement takes none of the training's time.

A job's folder in the results gets:

    events.jsonl    what its script has recorded, and the kills, valid snapshots and available memory that were seen
    console.log     its output
    run/            the small files of zrun's run directory
"""

import json
import os
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Self

import psutil
from benchmarks.gpu.timeline import EVENTS, Timeline

from zrun.core.ipc.snapshots import list_snapshot_files, read_checksum, read_sealed

_PROJECT = Path(__file__).with_name("project")
_EVENTS_VARIABLE = "BENCHMARK_EVENTS"
"""Has the file to which the script appends its events. Its value also identifies the job's processes."""
_POLL_S = 0.05
_EXIT_WAIT_S = 30
_MEMORY_RESOLUTION = 256 << 20
_MAX_KEPT_BYTES = 500_000
_NOT_KEPT = {"checkpoints", "compile-cache", "preserved", "batches", "audit"}


class JobError(Exception):
    """A job has failed, or has not got far enough in time."""


class Job:
    """A context manager that starts `command` in a copy of the project, and ends all of its processes.

    No wait lasts beyond `deadline`, a value of time.monotonic().
    """

    def __init__(
        self, command: list[str], settings: dict, variables: dict[str, str], results: Path, work: Path, deadline: float
    ) -> None:
        self._results = results
        self._deadline = deadline
        shutil.rmtree(results, ignore_errors=True)
        results.mkdir(parents=True)
        self._work = Path(tempfile.mkdtemp(prefix=f"{results.name}-", dir=work))
        self._project = self._work / "project"
        shutil.copytree(_PROJECT, self._project, ignore=shutil.ignore_patterns("__pycache__"))

        # The script's events pass through memory, because a busy disk could block its writes.
        handle, self._inbox_path = tempfile.mkstemp(prefix="benchmark-events-", dir="/dev/shm")
        self._inbox = os.fdopen(handle, "rb", buffering=0)
        self._partial_line = b""
        self._log = (results / EVENTS).open("w")
        self.timeline = Timeline()
        self._checksums: dict[str, str] = {}
        self._lowest_memory = float("inf")

        environment = {
            **os.environ,
            **variables,
            _EVENTS_VARIABLE: self._inbox_path,
            "BENCHMARK_SETTINGS": json.dumps(settings),
            "XDG_STATE_HOME": str(self._work / "state"),
            "HF_HUB_OFFLINE": "1",
        }
        self._add("launch", command=command, settings=settings)
        self._process = subprocess.Popen(
            command,
            cwd=self._project,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self._console = threading.Thread(target=self._copy_console, daemon=True)
        self._console.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind, error, _traceback) -> None:
        try:
            self._poll()
            self._add("end", error=str(error or ""))
        finally:
            self._end_processes()
        self._console.join(1)
        self._keep_run_directory()
        self._log.close()
        self._inbox.close()
        Path(self._inbox_path).unlink(missing_ok=True)
        for start in self.timeline.of_kind("main"):
            if start["heartbeats"]:  # zrun was killed, and could not remove them
                shutil.rmtree(start["heartbeats"], ignore_errors=True)
        shutil.rmtree(self._work, ignore_errors=True)

    # Waiting

    def wait(self, limit_s: float, until: Callable[[], object] = lambda: False) -> bool:
        """Watch the job for `limit_s` at most. Return whether `until` has become true."""
        ends_at = time.monotonic() + limit_s
        while True:
            status = self._process.poll()
            self._poll()
            if until():
                return True
            if status is not None:
                raise JobError(f"the job has exited with {status}; see {self._results / 'console.log'}")
            attempt = len(self.timeline.of_kind("kill")) + 1
            if self.timeline.first("main", attempt + 1):
                raise JobError(f"attempt {attempt} has failed by itself; see {self._results / 'console.log'}")
            if time.monotonic() > self._deadline:
                raise JobError("the command's time limit was reached")
            if time.monotonic() > ends_at:
                return False
            time.sleep(_POLL_S)

    def require(self, what: str, limit_s: float, until: Callable[[], object]) -> None:
        if not self.wait(limit_s, until):
            raise JobError(f"no {what} within {limit_s:g} s; see {self._results / 'console.log'}")

    def await_step(self, attempt: int, limit_s: float) -> None:
        self.require(f"step of attempt {attempt}", limit_s, lambda: self.timeline.steps(attempt))

    def kill_rank(self) -> None:
        self._poll()
        start = self.timeline.of_kind("main")[-1]
        self._add("kill", attempt=start["attempt"])
        os.kill(start["pid"], signal.SIGKILL)

    # Watching

    def _poll(self) -> None:
        *lines, self._partial_line = (self._partial_line + self._inbox.read()).split(b"\n")
        for line in lines:
            self._store(json.loads(line))
        self._watch_snapshots()
        available = psutil.virtual_memory().available
        if available < self._lowest_memory - _MEMORY_RESOLUTION:
            self._lowest_memory = available
            self._add("memory", available=available)
        self._log.flush()

    def _watch_snapshots(self) -> None:
        """Record each snapshot once it is sealed. Only then could a restart use it."""
        starts = self.timeline.of_kind("main")
        if not starts or not starts[-1]["snapshots"]:
            return
        for name, path in list_snapshot_files(starts[-1]["snapshots"]).get(0, {}).items():
            checksum = read_checksum(path)
            if checksum and checksum != self._checksums.get(name) and (slot := read_sealed(path)):
                self._checksums[name] = slot.seal
                self._add("valid", attempt=slot.header["attempt"], step=slot.header["step"], bytes=slot.bytes)

    def _add(self, kind: str, **fields) -> None:
        self._store({"kind": kind, "at": time.time(), **fields})

    def _store(self, event: dict) -> None:
        self.timeline.add(event)
        self._log.write(json.dumps(event) + "\n")

    def _copy_console(self) -> None:
        with self._process.stdout as output, (self._results / "console.log").open("wb", buffering=0) as log:
            for line in output:
                log.write(b"%.2f %s" % (time.time(), line))

    # Ending

    def _end_processes(self) -> None:
        """Kill the job's processes, and wait until they have released the GPU and their memory."""
        ends_at = time.monotonic() + _EXIT_WAIT_S
        killed: set[psutil.Process] = set()
        while time.monotonic() < ends_at:
            for process in self._find_processes() - killed:
                killed.add(process)
                with suppress(psutil.Error):
                    process.kill()
            time.sleep(_POLL_S)
            if all(map(_has_exited, killed | self._find_processes())):
                break
        self._process.poll()

    def _find_processes(self) -> set[psutil.Process]:
        """zrun's supervisor is no descendant of the command, but has inherited its environment."""
        processes = set()
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                if process.environ().get(_EVENTS_VARIABLE) == self._inbox_path:
                    processes |= {process, *process.children(recursive=True)}
        return processes

    def _keep_run_directory(self) -> None:
        for run in self._project.glob("runs/*"):
            for path in run.rglob("*"):
                relative = path.relative_to(run)
                is_wanted = path.suffix in {".json", ".jsonl", ".log", ".txt"} and _NOT_KEPT.isdisjoint(relative.parts)
                with suppress(OSError):
                    if is_wanted and path.stat().st_size < _MAX_KEPT_BYTES:
                        copy = self._results / "run" / relative
                        copy.parent.mkdir(parents=True, exist_ok=True)
                        shutil.copyfile(path, copy)


def _has_exited(process: psutil.Process) -> bool:
    """A process counts as a zombie once its main thread has ended, but the others may still hold its memory."""
    try:
        return not process.is_running() or (process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1)
    except psutil.Error:
        return True
