"""`zrun stop`, `zrun save` and `zrun restart`: send the request to a live job's coordinator."""

from contextlib import suppress
from typing import Final

import click

from zrun.cli.commands.job_choice import announce_choice
from zrun.cli.commands.job_command import job_command
from zrun.cli.options import complete_job, coordinator_option, json_option, parse_duration
from zrun.cli.output import console
from zrun.client import slurm_queue
from zrun.client.job import Job
from zrun.client.lookup import Target, as_shown, find, is_supervised
from zrun.client.slurm_commands import ENDED
from zrun.core.errors import UsageError, ZrunError
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.core.storage import reads
from zrun.decisions.views.command_forecast import Forecast, Saving, forecast_restart, forecast_stop
from zrun.launch.runs import launch_lock
from zrun.launch.supervisor.files import withdraw_token

_HOW_IT_STOPS: Final = {
    Saving.YES: " after a save",
    Saving.IF_RANKS_GO_ON: ", with a save only if its ranks go on",
    Saving.NO: ", without a save by zrun",
    Saving.NO_RANKS: "",
}


@click.command()
@click.argument("jobs", nargs=-1, metavar="[JOB]...", shell_complete=complete_job)
@click.option("--now", is_flag=True, help="Stop immediately, without saving a checkpoint.")
@coordinator_option
@json_option
def stop(jobs: tuple[str, ...], now: bool, coordinator: str | None, as_json: bool) -> int:
    """Save a checkpoint at the next safe point of all ranks, then stop each JOB.

    Returns immediately; `zrun wait` waits for the end. A job in Slurm's queue is cancelled.
    """
    if len(jobs) > 1:
        return _stop_several(jobs, coordinator, now=now, as_json=as_json)

    argument = jobs[0] if jobs else None
    target = find(argument, coordinator)
    announce_choice(argument, target, coordinator)
    job = _stop(target, now=now)
    if as_json:
        console.put_json(job.status().raw)
    return 0


def _stop_several(jobs: tuple[str, ...], coordinator: str | None, *, now: bool, as_json: bool) -> int:
    """Stop none if an argument is wrong. Otherwise try each job, and return the exit code of the first failure."""
    targets = {target.job: target for target in (find(job, coordinator) for job in jobs)}
    for target in targets.values():
        target.check_chosen()

    statuses = []
    exit_code = 0
    for target in targets.values():
        try:
            job = _stop(target, now=now)
            if as_json:
                statuses.append(job.status().raw)
        except ZrunError as error:
            console.say(f"zrun: cannot stop {target.job}: {str(error).removeprefix(f'{target.job}: ')}")
            if error.hint:
                console.say(f"  {error.hint}")
            exit_code = exit_code or error.exit_code
    if as_json:
        console.put_json(statuses)
    return exit_code


def _stop(target: Target, *, now: bool) -> Job:
    """Request the stop, and say what happens."""
    job = Job(target)
    status_before = target.status()
    forecast = forecast_stop(status_before, now=now)
    how = " immediately" if now else _HOW_IT_STOPS[forecast["saving"]]

    if not job.stop(now=now):
        console.say(f"zrun: {job.id} is already {job.status().state}")
        if job.run_dir is not None and job.slurm_id:
            _withdraw_left_token(RunFolder(job.run_dir))
    # A status has the key `slurm_job` while Slurm holds the run, and no coordinator answers for it.
    elif "slurm_job" not in status_before:
        console.say(f"zrun: stopping {job.id}{how}")
        _say_what_is_kept(forecast)
    elif job.status().finished:
        console.say(f"zrun: stopped {job.id}; Slurm job {job.slurm_id} does not continue it")
    else:
        console.say(f"zrun: stopping {job.id} through its run directory, because its coordinator does not answer")
    return job


def _withdraw_left_token(folder: RunFolder) -> None:
    """Remove the token of a run whose Slurm job has ended without a supervisor to do so, as after `scancel`.

    The lock keeps a launch from continuing the run meanwhile. A later one makes a new token, also after a requeue.
    """
    if not reads.exists(folder.token):
        return
    with suppress(UsageError), launch_lock(folder.root.parent):  # the runs directory may be read-only
        standing = slurm_queue.look_up(folder)
        if standing is not None and standing.slurm_state in ENDED and not is_supervised(folder):
            withdraw_token(folder)


def _say_what_is_kept(forecast: Forecast) -> None:
    if forecast["saving"] is not Saving.YES and forecast["then"]:
        console.say(f"  {forecast['then']}")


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
    if (forecast := forecast_restart(status))["refused"]:
        raise UsageError(forecast["text"], forecast["then"])
    with target.live_client() as client:
        client.send_command(target.job, "restart")
    console.say(f"zrun: restarting {target.job}")
    console.say(f"  {forecast['text']} {forecast['then']}".rstrip())
    if as_json:
        console.put_json(target.status_json())
    return 0
