"""Submits a job from Python.

It runs `zrun launch --detach`, so that the caller's signal handlers, output and child processes are left alone.
"""

import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from zrun.client.job import Job
from zrun.client.lookup import Target, read_json
from zrun.client.runs_folder import default_runs_folder
from zrun.core import env as environment
from zrun.core.errors import NotAllowedError, NotFoundError, UnreachableError, UsageError, ZrunError
from zrun.core.run_dir import RunFolder

_ERRORS: Final = {int(kind.exit_code): kind for kind in (UsageError, UnreachableError, NotAllowedError, NotFoundError)}


def submit(
    file: str | os.PathLike[str],
    args: Sequence[str] = (),
    *,
    env: Mapping[str, str] | None = None,
    overrides: Mapping[str, str | int | float] | None = None,
    fresh: bool = False,
    run_dir: str | os.PathLike[str] | None = None,
    coordinator: str | None = None,
) -> Job:
    """Start the job in `file`, or resume its interrupted run. The job outlives this process.

    Args:
        file: The job file.
        args: Appended to the script's arguments.
        env: Variables for the job.
        overrides: Job fields, such as `{"checkpoint.every": "500 steps"}`.
        fresh: Start a new run even if one with this name is live or could be resumed.
        run_dir: The parent of the run directory (default: runs/ next to `file`).
        coordinator: Submit to this coordinator (default: ZRUN_COORDINATOR, or run on this machine).

    Raises:
        ZrunError: If the job is invalid or cannot be started.

    """
    import subprocess  # imported lazily, because every command imports this package

    if isinstance(args, str):
        raise UsageError("args must be a list of strings", 'for example ["--lr", "1e-4"]')
    runs = Path(run_dir).absolute() if run_dir else default_runs_folder(Path(file).parent)
    coordinator = coordinator or environment.get(environment.COORDINATOR)
    options = [
        f"--run-dir={runs}",
        *(f"--env={name}={value}" for name, value in (env or {}).items()),
        *(f"--set={k}={str(v).lower() if isinstance(v, bool) else v}" for k, v in (overrides or {}).items()),
        *(["--fresh"] if fresh else []),
        *([f"--coordinator={coordinator}"] if coordinator else []),
    ]
    command = [sys.executable, "-P", "-m", "zrun.cli.main", "launch", "--detach", *options, str(Path(file).absolute())]
    result = subprocess.run(
        [*command, "--", *args], stdin=subprocess.DEVNULL, capture_output=True, errors="replace", check=False
    )
    if result.returncode or not (job := result.stdout.strip()):
        raise _ERRORS.get(result.returncode, ZrunError)(result.stderr.strip().removeprefix("zrun: "))
    for line in result.stderr.splitlines():
        if line.startswith("zrun: warning:"):
            print(line, file=sys.stderr)
    if coordinator:
        return Job.find(job, coordinator=coordinator)
    folder = RunFolder(runs / job)  # the registry may not be writable
    return Job(Target(job, read_json(folder.spec_json)["name"], folder))
