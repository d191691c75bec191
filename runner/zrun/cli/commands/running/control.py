"""`zrun stop`, `zrun save` and `zrun restart`: send the request to a live job's coordinator."""

import click

from zrun.cli.commands.job_command import job_command, whole_job_command
from zrun.cli.options import parse_duration
from zrun.cli.output import console
from zrun.client.job import Job
from zrun.client.lookup import Target, as_shown
from zrun.core.errors import UsageError
from zrun.core.states import FINAL
from zrun.launch.stop_requests import can_save


@whole_job_command
@click.option("--now", is_flag=True, help="Stop immediately, without saving a checkpoint.")
def stop(target: Target, now: bool, as_json: bool) -> int:
    """Save a checkpoint at the next safe point of all ranks, then stop JOB.

    Returns immediately. Use `zrun wait` to wait until the job has stopped. A job in Slurm's queue is cancelled.
    """
    job = Job(target)
    status_before = target.status()
    if now:
        how = " immediately"
    elif can_save(status_before):
        how = " after a save"
    else:
        how = ", without a save by zrun"

    if not job.stop(now=now):
        console.say(f"zrun: {job.id} is already {job.status().state}")
    # A status has the key `slurm_job` while Slurm holds the run, and no coordinator answers for it.
    elif "slurm_job" not in status_before:
        console.say(f"zrun: stopping {job.id}{how}")
    elif job.status().finished:
        console.say(f"zrun: stopped {job.id}; Slurm job {job.slurm_id} does not continue it")
    else:
        console.say(f"zrun: stopping {job.id} through its run directory, because its coordinator does not answer")
    if as_json:
        console.put_json(job.status().raw)
    return 0


@job_command
@click.option("--timeout", metavar="T", help="Stop waiting and exit with 101 after this duration, such as 90s.")
def save(target: Target, timeout: str | None, as_json: bool) -> int:
    """Save a checkpoint of JOB and wait until it is committed. Training continues."""
    limit_s = parse_duration(timeout) if timeout else None
    job = Job(target)
    step = job.save(limit_s)
    if as_json:
        console.put_json({"job": job.id, "step": step})
    else:
        console.say(f"zrun: {job.id} saved step {step}")
    return 0


@job_command
def restart(target: Target, as_json: bool) -> int:
    """Restart the workers of a live JOB from its latest saved state."""
    target.check_chosen()
    status = target.status()
    if status["state"] in FINAL or not status["live"]:
        raise UsageError(f"{target.job} is not live ({as_shown(status)['state']})", target.resume_hint())
    if "slurm_job" in status:  # no coordinator answers, as while the job waits in Slurm's queue
        raise UsageError(f"{target.job} has no ranks to restart", target.resume_hint())
    with target.live_client() as client:
        client.send_command(target.job, "restart")
    console.say(f"zrun: restarting {target.job}")
    if as_json:
        console.put_json(target.status_json())
    return 0
