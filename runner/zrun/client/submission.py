"""Submits a job from Python.

It runs `zrun launch --detach`, so that the caller's signal handlers, output and child processes are left alone.
"""

import json
import os
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Literal

from zrun.client import slurm_record
from zrun.client.job import Job
from zrun.client.lookup import Target, read_json
from zrun.client.runs_folder import default_runs_folder
from zrun.core import env as environment
from zrun.core.errors import NotAllowedError, NotFoundError, UnreachableError, UsageError, ZrunError
from zrun.core.host.private_files import make_unversioned_folder, write_text
from zrun.core.interpreters import own_command
from zrun.core.run_dir import RunFolder

_ERRORS: Final = {int(kind.exit_code): kind for kind in (UsageError, UnreachableError, NotAllowedError, NotFoundError)}


def submit(
    file: str | os.PathLike[str] | Mapping[str, Any],
    args: Sequence[str] = (),
    *,
    env: Mapping[str, str] | None = None,
    overrides: Mapping[str, str | int | float] | None = None,
    fresh: bool = False,
    run_dir: str | os.PathLike[str] | None = None,
    coordinator: str | None = None,
    on: Literal["local", "slurm", "ssh"] | None = None,
) -> Job:
    """Start the job in `file`, or resume its interrupted run. The job outlives this process.

    Args:
        file: The job file, or its fields. Relative paths among these start at the current directory.
        args: Appended to the script's arguments.
        env: Variables for the job.
        overrides: Job fields, such as `{"checkpoint.every": "500 steps"}`.
        fresh: Start a new run even if one with this name is live or could be resumed.
        run_dir: The parent of the run directory (default: runs/ next to `file`).
        coordinator: Submit to this coordinator (default: ZRUN_COORDINATOR, or run on this machine).
        on: Where to run. With `slurm`, outside an allocation, the job is PENDING until Slurm starts it.

    Raises:
        ZrunError: If the job is invalid or cannot be started.

    """
    import subprocess  # imported lazily, because every command imports this package

    if isinstance(args, str):
        raise UsageError("args must be a list of strings", 'for example ["--lr", "1e-4"]')

    project = Path.cwd() if isinstance(file, Mapping) else Path(file).absolute().parent
    coordinator = coordinator or environment.get(environment.COORDINATOR)
    runs = Path(run_dir).absolute() if run_dir else default_runs_folder(project, has_token=not coordinator)
    path = _write_job_file(file, runs) if isinstance(file, Mapping) else Path(file).absolute()

    options = [f"--run-dir={runs}", *(f"--env={name}={value}" for name, value in (env or {}).items())]
    for field, value in (overrides or {}).items():
        options.append(f"--set={field}={str(value).lower() if isinstance(value, bool) else value}")
    if fresh:
        options.append("--fresh")
    if on:
        options.append(f"--on={on}")
    if on == "slurm":
        options.append("--json")  # otherwise it prints the id of the Slurm job
    if coordinator:
        options.append(f"--coordinator={coordinator}")

    command = [*own_command("zrun.cli.main"), "launch", "--detach", *options, str(path)]
    process = subprocess.run(
        [*command, "--", *args], stdin=subprocess.DEVNULL, capture_output=True, errors="replace", check=False
    )
    output = process.stdout.strip()
    if isinstance(file, Mapping):
        path.unlink()

    if process.returncode or not output:
        raise _ERRORS.get(process.returncode, ZrunError)(process.stderr.strip().removeprefix("zrun: "))
    for line in process.stderr.splitlines():
        if line.startswith("zrun: warning:"):
            print(line, file=sys.stderr)

    job = json.loads(output)["job"] if on == "slurm" else output
    # A run that waits in Slurm's queue has not reached the coordinator yet. Any other can be looked up there.
    if coordinator and not slurm_record.read(RunFolder(runs / job)):
        return Job.find(job, coordinator=coordinator)
    # Open the run by its folder. A search by id would fail if the user's registry of runs could not be written.
    folder = RunFolder(runs / job)
    return Job(Target(job, read_json(folder.spec_json)["name"], folder))


def _write_job_file(fields: Mapping[str, Any], runs: Path) -> Path:
    """Write the fields as JSON, which is also YAML. Paths that refer to the file's folder are made absolute."""

    def absolute(place: Any) -> Any:
        # Leave `~/data`, `$SCRATCH/data`, `s3://bucket` and the keywords of `checkpoint.resume` as they are.
        relative = isinstance(place, os.PathLike) or (isinstance(place, str) and not re.match(r"[~$]|\w+://", place))
        return str(Path(place).absolute()) if relative and place not in ("auto", "never") else place

    job_fields = {**fields, "workdir": absolute(fields.get("workdir", "."))}
    if "checkpoint.resume" in job_fields:
        job_fields["checkpoint.resume"] = absolute(job_fields["checkpoint.resume"])
    if isinstance(block := job_fields.get("checkpoint"), Mapping) and "resume" in block:
        job_fields["checkpoint"] = {**block, "resume": absolute(block["resume"])}

    path = runs / ".submitted" / f"{os.urandom(8).hex()}.yaml"
    try:
        text = json.dumps(job_fields, indent=1, ensure_ascii=False, default=_to_json)
        make_unversioned_folder(path.parent)
        write_text(path, text)
    except (TypeError, ValueError, OSError) as error:
        raise UsageError(f"the job cannot be written as a job file: {error}") from error
    return path


def _to_json(value: Any) -> Any:
    return dict(value) if isinstance(value, Mapping) else os.fspath(value)
