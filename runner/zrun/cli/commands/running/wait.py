"""`zrun wait`: waits for a job to finish and maps its state to an exit code."""

import time

import click

from zrun.cli.commands.job_command import whole_job_command
from zrun.cli.options import parse_duration
from zrun.cli.output import console
from zrun.client.job import Job, WaitTimeoutError, final_code
from zrun.client.lookup import Target
from zrun.core.run_dir import RunFolder
from zrun.decisions.views.decoding import decode_status
from zrun.launch.supervisor import backend
from zrun.launch.supervisor.start import ENDS_WITHIN_S, wait_for_end


@whole_job_command
@click.option("--timeout", metavar="T", help="Exit with 101 after this duration, such as 90s or 2h.")
def wait(target: Target, timeout: str | None, as_json: bool) -> int:
    """Wait for JOB to finish.

    Exit codes: 0 SUCCEEDED, 100 FAILED, 101 not finished, 103 STOPPED, 104 timed out, 105 PREEMPTED.
    """
    # --timeout limits only this wait, and gives 101. Code 104 is for the job's own limit, such as `max_duration`.
    limit_s = parse_duration(timeout) if timeout else None
    job = Job(target)
    began = time.monotonic()
    try:
        status = job.wait(limit_s)
    except WaitTimeoutError as error:
        if as_json:
            console.put_json(error.status.raw if error.status else {"live": False})
        raise
    # The caller may copy the run next. The token of joined nodes stays valid, so wait for the supervisor to move it.
    if job.run_dir is not None and backend.read(RunFolder(job.run_dir)).port:
        left_s = ENDS_WITHIN_S if limit_s is None else began + limit_s - time.monotonic()
        wait_for_end(RunFolder(job.run_dir), min(left_s, ENDS_WITHIN_S))
    if as_json:
        console.put_json(status.raw)
    else:
        console.say(f"zrun: {job.id} {status.state}: {status.reason}")
    return final_code(decode_status(status.raw))
