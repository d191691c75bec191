"""Measures one row in the current directory, and writes its CPU seconds and peak bytes to a file as JSON.

    python -m benchmarks.sizes.measure ROW FILE

A command's cost includes its imports. That of a request or a Python call does not, though its memory does.
"""

import json
import os
import resource
import shlex
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from benchmarks.sizes.rows import JOB, WITH_CHILDREN


def prepare_command(row: str) -> Callable[[], None]:
    def run() -> None:
        from zrun.cli.main import main
        from zrun.core.errors import Exit

        code = main(shlex.split(row)[1:])
        # These two return the code of the job, which was stopped.
        if code != (Exit.STOPPED if row == "zrun wait" else Exit.DONE):
            raise RuntimeError(f"exit code {code}")

    return run


def prepare_request(row: str) -> Callable[[], None]:
    import asyncio

    from fastapi.testclient import TestClient
    from tests.simulation.loggers import make_log

    from zrun.cli.dashboard.catalog import RunCatalog
    from zrun.cli.dashboard.server import create_app
    from zrun.coordinator.server.tokens import Keys

    token = os.urandom(16).hex()
    app = create_app(RunCatalog(None, make_log()), Keys(token), asyncio.Event(), make_log())
    client = TestClient(app, "http://127.0.0.1", headers={"Authorization": f"Bearer {token}"})
    path = row.removeprefix("GET ").format(job=JOB, number=1)
    # The page is a browser's first request for a run, and so pays for the replay of its journal.
    if JOB in path and not path.endswith("/page"):
        client.get(f"/api/jobs/{JOB}/settings").raise_for_status()
    return lambda: client.get(path).raise_for_status()


def prepare_call(row: str) -> Callable[[], None]:
    from zrun.client import Job

    names = {"Job": Job, "job": Job.find(JOB)}
    return lambda: eval(row, names)


def measure_with_children(action: Callable[[], None]) -> tuple[float, int]:
    """Return the CPU time of all processes that `action` starts, and the peak memory of the largest."""
    from zrun.launch.supervisor.process import become_subreaper

    become_subreaper()  # the supervisor leaves its parent
    action()
    with suppress(ChildProcessError):
        while True:
            os.wait()
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024


def measure(row: str) -> tuple[float, int]:
    if row in WITH_CHILDREN:
        return measure_with_children(prepare_command(row))
    prepare = {"zrun": prepare_command, "GET": prepare_request}.get(row.split(maxsplit=1)[0], prepare_call)
    action = prepare(row)
    began = 0.0 if prepare is prepare_command else time.process_time()
    action()
    cpu_s = time.process_time() - began
    # `ru_maxrss` would include the parent's memory at the fork.
    peak_kb = Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]
    return cpu_s, int(peak_kb) * 1024


if __name__ == "__main__":
    Path(sys.argv[2]).write_text(json.dumps(measure(sys.argv[1])))
