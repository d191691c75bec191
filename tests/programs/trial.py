"""Runs a tool's command, records the updates that drivers/tool_site.py reports, and causes the faults."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

from tests.e2e.conftest import Job
from tests.programs.tools import HERE
from tests.support.servers import free_ports

BIN = Path(sys.executable).parent
PACE_S = 0.2
WITHIN_S = 600
PREEMPTED = 105
SIGNALS = {"kill": signal.SIGKILL, "hang": signal.SIGSTOP}


def prepare(top, tool, packages, offline):
    """Write the tool's commands and inputs into `top`, and return a user's environment."""
    (top / "bin").mkdir()
    for script in packages[0].glob("bin/*"):  # the cache may come from another clone's interpreter
        if script.read_bytes().startswith(b"#!"):
            (top / "bin" / script.name).write_text(f"#!{sys.executable}\n{script.read_text()}")
            (top / "bin" / script.name).chmod(0o755)
    (top / "site").mkdir()
    shutil.copy(HERE / "drivers/tool_site.py", top / "site/sitecustomize.py")
    for name, text in tool.files.items():
        (top / name).write_text(text)
    env = {name: value for name, value in os.environ.items() if not name.startswith("ZRUN_")} | {
        "PATH": f"{top / 'bin'}:{BIN}:{os.environ['PATH']}",
        "PYTHONPATH": os.pathsep.join(map(str, [top / "site", *packages])),
        "XDG_STATE_HOME": str(top / "state"),
        "HF_HOME": str(top / "hub"),
        "MODELSCOPE_CACHE": str(top / "hub"),
        "HF_HUB_OFFLINE": "1",
        "HF_HUB_DISABLE_TELEMETRY": "1",
        "OMP_NUM_THREADS": "1",
    }
    env |= {name: value.format(top=top) for name, value in tool.env.items()}
    if tool.inputs:
        subprocess.run([*offline, sys.executable, HERE / "inputs" / tool.inputs], cwd=top, env=env, check=True)
    return env


@dataclass(frozen=True)
class Fault:
    kind: str
    attempt: int
    step: int
    """The step whose update had not begun."""


class Trial:
    """One training in a folder of its own, which may take several commands.

    A rank reports before and after each update, and waits for the answer, so a fault strikes at an exact step. Tools
    count their steps in different ways. A resumed rank is therefore placed by its weights: it continues the recorded
    step that had left the same. Optimizers that update in turn make one step, which begins with the first of them.
    """

    def __init__(self, folder, tool, env, faults, offline):
        folder.mkdir()
        self._socket = Path(tempfile.mkdtemp(), "socket")  # a path crosses network namespaces, but must be short
        self.job = Job(folder, env | {"TOOL_TRIAL": str(self._socket)}, inside=offline)
        self.words = tool.command.format(bin=folder.parent / "bin", port=free_ports(1)[0]).split()
        self.faults = []
        self.promises = {}
        """Attempt -> where the status said at its fault that the job would resume, and where verdict.json did."""
        self.last_words = {}
        """Preempted attempt -> where its verdict said that the job would resume."""
        self.weights = defaultdict(dict)
        """(attempt, rank) -> step -> the digests of the weights that each optimizer has left."""
        self._tool = tool
        self._planned = {fault.step: fault.kind for fault in faults}
        self._pace_s = PACE_S if faults else 0
        self._first_shapes = None
        self._steps = {}

    def __enter__(self):
        return self

    def __exit__(self, _kind, error, _trace):
        self.job.end()
        shutil.rmtree(self._socket.parent)
        if error is not None:
            error.add_note("\n".join([str(self.job.folder), *self.console.splitlines()[-80:]]))

    def run(self, *in_front):
        """Type the command, serve its ranks until it ends, and return its status."""
        job = self.job
        log = job.folder / f"launch-{len(job.launches) + 1}.out"
        command = [*job.inside, *in_front, *self.words]
        self._socket.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX) as server, log.open("w") as out:
            server.bind(str(self._socket))
            server.listen()
            server.settimeout(0.2)
            options = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": out, "start_new_session": True}
            job.launches.append(subprocess.Popen(command, cwd=job.folder, env=job.env, **options))
            deadline = time.monotonic() + WITHIN_S
            while job.launches[-1].poll() is None:
                assert time.monotonic() < deadline, "the command did not end"
                try:
                    connection, _ = server.accept()
                except TimeoutError:
                    continue
                with connection, connection.makefile() as reader:
                    if line := reader.readline():
                        self._serve(**json.loads(line))
        if job.launches[-1].returncode == PREEMPTED:
            self.last_words[job.verdict["attempt"]] = job.verdict["resume_point"]
        return job.launches[-1].returncode

    def resumed_at(self, attempt):
        """The steps that an attempt took as done, or None if it never trained."""
        steps = self.weights.get((attempt, 0))
        return min(steps) - 1 if steps else None

    @property
    def console(self):
        return "\n".join(self.job.output(number + 1) for number in range(len(self.job.launches)))

    def _serve(self, *, moment, pid, rank, attempt, shapes, weights):
        process = attempt, rank
        self._first_shapes = self._first_shapes or shapes
        if moment == "after":
            self.weights[process].setdefault(self._steps[process], []).append(weights)
        elif shapes == self._first_shapes:
            completed = self._steps[process] if process in self._steps else self._place(rank, weights)
            self._steps[process] = completed + 1
            if rank == self._tool.ranks - 1:
                self._strike(pid, attempt, completed + 1)

    def _place(self, rank, weights):
        records = [steps for (_, other), steps in self.weights.items() if other == rank]
        return max((step for steps in records for step, digests in steps.items() if weights in digests), default=0)

    def _strike(self, pid, attempt, step):
        time.sleep(self._pace_s)  # zrun's snapshots take a share of the training's time, and a stop needs steps left
        if kind := self._planned.pop(step, None):
            self.faults.append(Fault(kind, attempt, step))
            self.promises[attempt] = self._wait_for_promise(), self.job.verdict["resume_point"]
            if kind == "preempt":
                self.job.launches[-1].terminate()
            else:
                os.kill(pid, SIGNALS[kind])

    def _wait_for_promise(self):
        """The status lags behind the ranks."""
        source = self._tool.source
        if self._tool.first_source and not self.promises:
            source = self._tool.first_source

        def promise():
            point = self.job.status().get("resume_point")
            return point if point and point["source"] == source else None

        return self.job.until(f"a resume point with the source {source}", promise, within_s=5, every_s=0.1)
