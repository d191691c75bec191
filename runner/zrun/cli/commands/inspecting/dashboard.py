"""`zrun dashboard`: prints the address of a live job's dashboard, or serves the user's runs read-only."""

from contextlib import suppress
from pathlib import Path

import click

from zrun.cli.commands.job_choice import announce_choice
from zrun.cli.options import coordinator_option, job_argument, json_option
from zrun.cli.output import console
from zrun.cli.output.tunnel import tunnel_advice
from zrun.client.lookup import Target, connect, find_run, is_supervised
from zrun.client.stored import read_spec, read_verdict
from zrun.core import env
from zrun.core.errors import NotAllowedError, NotFoundError, UnreachableError
from zrun.core.run_dir import RunFolder


@click.command()
@job_argument
@click.option("--all", "all_runs", is_flag=True, help="Serve all your runs read-only, even if JOB is live.")
@click.option("--port", type=click.IntRange(0, 65535), help="Serve read-only on this port (default: a free one).")
@coordinator_option
@json_option
def dashboard(job: str | None, all_runs: bool, port: int | None, coordinator: str | None, as_json: bool) -> int:
    """Print the dashboard URL of JOB. The URL contains the access token, so keep it private.

    If JOB has ended, serve it and your other runs read-only until Ctrl-C. JOB may be the path of a run directory.
    """

    def print_url(address: str, page: str) -> None:
        if as_json:
            console.put_json({"address": address, "page": page})
        else:
            console.put(page)
        for line in tunnel_advice(address):
            console.say(f"zrun: {line}")

    def announce(address: str, page: str) -> None:
        console.say("zrun: serving your runs read-only; press Ctrl-C to exit")
        print_url(address, page)

    wants_read_only = all_runs or port is not None
    # A cluster's dashboard lists all its jobs, and so needs none.
    if job is None and not wants_read_only and (cluster := coordinator or env.get(env.COORDINATOR)):
        with connect(cluster) as client:
            client.call("GET", "/api/jobs", params={"limit": 1})  # checks the address and the token
            print_url(client.address, client.dashboard_login_url)
        return 0

    # `--all` by itself needs no particular run.
    target = None if all_runs and not job and not coordinator else _select(job, coordinator)
    # A standalone coordinator (`target.coordinator`) always has a live dashboard. A job's own is asked only while the
    # job is unfinished: it still responds just after the end, but its URL would be dead a few seconds later.
    if target is not None and not wants_read_only and (target.coordinator or not target.has_final_state()):
        try:
            with target.live_client() as client:
                print_url(client.address, client.dashboard_login_url)
                return 0
        except (UnreachableError, NotAllowedError, NotFoundError) as error:
            # That is an error if the run's own coordinator should be running, or only a standing one has the run.
            # Otherwise serve the run's files.
            if (target.coordinator and not target.folder) or (target.folder and is_supervised(target.folder)):
                raise
            if target.coordinator:
                console.say(f"zrun: warning: {error}", "yellow")

    from zrun.cli.dashboard.server import serve

    serve(target, port or 0, announce)
    return 0


def _select(job: str | None, coordinator: str | None) -> Target:
    """Find the run that JOB means, which may be the path of a run directory."""
    if job is None or ("/" not in job and job != "."):
        target = _find_without_needing_coordinator(job, coordinator)
        announce_choice(job, target, coordinator)
        return target
    folder = RunFolder(Path(job).resolve())
    if not (name := read_spec(folder)["name"]):
        raise NotFoundError(f"{job} is not a run directory", "give a directory such as runs/JOB, which has a spec.json")
    return Target(read_verdict(folder)["job"] or folder.job, name, folder)


def _find_without_needing_coordinator(job: str | None, coordinator: str | None) -> Target:
    """Ask the given coordinator, and if it does not answer, look among the user's stored runs."""
    try:
        return find_run(job, coordinator)
    except UnreachableError:
        with env.viewed_as(env.snapshot() | {env.COORDINATOR: ""}), suppress(NotFoundError):
            return find_run(job)
        raise
