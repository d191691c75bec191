"""Runs one job on the GPU, and keeps what it did in a folder. The tests read only that folder."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tests.e2e.conftest import Job

SCRIPTS = Path(__file__).with_name("scripts")
_WITHIN_S = 450.0
"""The limit of each wait. The longest is for a whole job with a hang of three minutes."""
_SMALL_FILE_BYTES = 1 << 20
_NOT_KEPT = {"checkpoints", "compile-cache", "preserved", "token"}
_STAMP_WIDTH = 14
_ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("ZRUN_")} | {
    "CUBLAS_WORKSPACE_CONFIG": ":4096:8",
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "TORCHINDUCTOR_COMPILE_THREADS": "1",
    "TORCHINDUCTOR_DETERMINISTIC": "1",  # or timings would choose among kernels that round differently
}


@dataclass(frozen=True)
class Logs:
    """What a job has left: `console.log`, the script's `records.log`, the test's `notes.jsonl`, and `run/`."""

    folder: Path

    def _lines(self, name):
        """The complete lines of a file that may still be growing."""
        path = self.folder / name
        return path.read_text(errors="replace").split("\n")[:-1] if path.exists() else []

    def records(self, event, **wanted):
        """The script's records of this event, in order. See scripts/witness.py."""
        wanted["event"] = event
        return [record for record in map(json.loads, self._lines("records.log")) if wanted.items() <= record.items()]

    def note(self, **values):
        with (self.folder / "notes.jsonl").open("a") as file:
            print(json.dumps(values), file=file)

    def noted(self, name):
        """The values that the test has noted under this name while the job ran."""
        return [note[name] for note in map(json.loads, self._lines("notes.jsonl")) if name in note]

    @property
    def console(self):
        return [line[_STAMP_WIDTH:] for line in self._lines("console.log")]

    def printed_at(self, *texts, after=0.0):
        """When the console first showed one of these texts, or None."""
        times = (float(line[:_STAMP_WIDTH]) for line in self._lines("console.log") if any(map(line.count, texts)))
        return next((printed_at for printed_at in times if printed_at >= after), None)

    @property
    def rank_output(self):
        """The lines of all ranks and attempts, also those that the console does not show."""
        paths = sorted(self.folder.glob("run/logs/attempt-*/rank-*.jsonl"))
        return [json.loads(line)["msg"] for path in paths for line in self._lines(path)]

    @property
    def verdict(self):
        path = self.folder / "run/verdict.json"
        return json.loads(path.read_text()) if path.exists() else {}

    @property
    def incidents(self):
        """The incidents that have ended an attempt, with the fields of their own files."""
        incidents = []
        for summary in self.verdict.get("incidents", ()):
            path = self.folder / f"run/incidents/{summary['id']:04}/incident.json"
            if not summary["suspicion"]:
                incidents.append((json.loads(path.read_text()) if path.exists() else {}) | summary)
        return incidents


@dataclass
class GpuJob:
    """A job in progress. Its waits raise AssertionError once `cancelled` is set."""

    job: Job
    logs: Logs
    cancelled: threading.Event
    readers: list[threading.Thread] = field(default_factory=list)

    def start(self, command, **variables):
        process = subprocess.Popen(
            command,
            cwd=self.job.folder,
            env=self.job.env | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self.job.launches.append(process)
        self.logs.note(command=command, variables=variables, started_at=time.time())
        self.readers.append(threading.Thread(target=self._copy_output, args=(process,), daemon=True))
        self.readers[-1].start()
        return process

    def _copy_output(self, process):
        with process.stdout, (self.logs.folder / "console.log").open("ab", buffering=0) as console:
            for line in process.stdout:
                console.write(f"{time.time():<{_STAMP_WIDTH}.2f}".encode() + line.rstrip(b"\n") + b"\n")

    def until(self, what, check):
        """Wait while the command runs until `check` returns something, and return that."""
        ends_at = time.monotonic() + _WITHIN_S
        while True:
            status = self.job.launches[-1].poll()
            if result := check():
                return result
            if status is not None:
                raise AssertionError(f"the command ended with status {status} before {what}")
            if time.monotonic() > ends_at:
                raise AssertionError(f"waited {_WITHIN_S:.0f} s for {what}")
            if self.cancelled.wait(0.2):
                raise AssertionError(f"the suite's time ran out before {what}")

    def wait_for_exit(self):
        process = self.job.launches[-1]
        self.until("its end", lambda: process.poll() is not None)
        self.logs.note(exit_status=process.returncode)

    def _keep_state(self):
        """Keep the status and the stacks of a job that has not ended."""
        if any(self.job.folder.glob("runs/*")) and self.job.launches[-1].poll() is None:
            for command in ("status", "stacks"):
                try:
                    done = self.job.zrun(command, timeout=4)
                except subprocess.TimeoutExpired:
                    continue
                (self.logs.folder / f"{command}.txt").write_text(done.stdout + done.stderr)

    def _end(self):
        self.job.end()
        for reader in self.readers:
            reader.join(10)
        for run_dir in self.job.folder.glob("runs/*"):
            keep_small_files(run_dir, self.logs.folder / "run")


def keep_small_files(source, target):
    for path in source.rglob("*"):
        name = path.relative_to(source)
        if path.is_file() and _NOT_KEPT.isdisjoint(name.parts) and path.stat().st_size < _SMALL_FILE_BYTES:
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, target / name)


@contextmanager
def open_job(logs, cancelled, project=SCRIPTS):
    """Yield a job that works in a copy of `project`. Nothing of it is left afterwards but its logs."""
    with tempfile.TemporaryDirectory(prefix="gpu-", ignore_cleanup_errors=True) as scratch:
        folder = Path(scratch, "job")
        shutil.copytree(project, folder, ignore=shutil.ignore_patterns("runs", "__pycache__"))
        own_variables = {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{_ENVIRONMENT['PATH']}",
            "TEST_JOB": str(folder),  # `Job.end` finds the job's processes by this path
            "TEST_RECORDS": str(logs.folder / "records.log"),
            "TORCHINDUCTOR_CACHE_DIR": f"{scratch}/inductor",
            "TRITON_CACHE_DIR": f"{scratch}/triton",
            "XDG_STATE_HOME": f"{scratch}/state",
        }
        job = GpuJob(Job(folder, _ENVIRONMENT | own_variables), logs, cancelled)
        try:
            yield job
        except AssertionError:
            job._keep_state()
            raise
        finally:
            job._end()
