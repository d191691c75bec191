"""`zrun stacks`: prints every rank's current stack trace, grouping identical ones.

Normally the coordinator has the live ranks dump their stacks. While a fault is ending the attempt, the ranks may be
gone, so the command shows the stacks that were taken for that incident.
"""

import time

import click

from zrun.cli.commands.job_command import job_command
from zrun.cli.output import console
from zrun.client.http import Client
from zrun.client.lookup import Target
from zrun.coordinator.api.responses import IncidentReport, StackCapture, StackGroup
from zrun.core.errors import NotFoundError, UnreachableError, ZrunError
from zrun.core.states import FINAL, JobState
from zrun.core.strings.number_lists import parse_numbers
from zrun.decisions.views.decoding import decode, last_incident
from zrun.decisions.views.schema import JobStatus

_TIMEOUT_S = 15.0


@job_command
@click.option("--rank", metavar="R[,R]", help="Show only these ranks, for example 0,2 or 0-7.")
def stacks(target: Target, rank: str | None, as_json: bool) -> int:
    """Show the current stack traces of JOB's ranks, grouping identical stacks. The main thread comes last."""
    chosen_ranks = set(parse_numbers(rank, "rank")) if rank else None
    _refuse_if_over(target)

    with target.live_client() as client:
        status = target.status()
        stops_for_fault = status["state"] == JobState.STOPPING and last_incident(status)["open"]
        is_attempt_ending = stops_for_fault or status["state"] == JobState.RECOVERING
        all_groups = _incident_stacks(client, target.job, status) if is_attempt_ending else []
        rank_count = sum(len(node["ranks"]) for node in status["nodes"])
        if not all_groups:
            all_groups = _collect_stacks(client, target.job, rank_count)
        if not all_groups:  # a fault may have ended the attempt in the meantime
            all_groups = _incident_stacks(client, target.job, target.status(), since=status)

    groups = filter_ranks(all_groups, chosen_ranks)
    if as_json:
        console.put_json(groups)
    elif all_groups and not groups:
        raise ZrunError(f"there is no stack trace of rank {rank}", "omit --rank to see the ranks that have answered")
    elif not groups:
        raise ZrunError(
            f"no rank of {target.job} returned a stack trace within {_TIMEOUT_S:.0f} s",
            f"see `zrun status {target.job}`",
        )
    else:
        for group in groups:
            console.put(f"rank {', '.join(map(str, group['ranks']))}:")
            console.put(
                "\n".join(f"    {console.escape_control_characters(row)}" for row in str(group["stack"]).splitlines())
                + "\n"
            )
    return 0


def _refuse_if_over(target: Target) -> None:
    """Raise if a local run has finished, and say where its stored stacks are. A remote job has no `folder`."""
    state = target.read_verdict()["state"]
    if target.folder is None or state not in FINAL:
        return
    incidents = target.folder.root / "incidents"
    hint = "it has stored no stack traces"
    if any(incidents.glob("*/stacks/*")):
        hint = f"stack traces of its incidents are in {incidents}; see `zrun incidents {target.job}`"
    raise UnreachableError(f"{target.job} has finished ({state})", hint)


def _incident_stacks(client: Client, job: str, status: JobStatus, since: JobStatus | None = None) -> list[StackGroup]:
    """Return the stacks of the last incident in `status`, or [] if that incident belongs to an older attempt.

    `since` is the status at the start of this command, by default `status`. It says which attempt the user means.
    """
    initial_status = since or status
    attempt = initial_status["attempt"]
    if initial_status["state"] == JobState.STARTING:  # the incident that caused this start counts too
        attempt -= 1
    incident = last_incident(status)
    if not status["incidents"] or incident["attempt"] < attempt:
        return []

    groups = decode(IncidentReport, client.read(job, f"incidents/{incident['id']}"))["stack_groups"]
    if groups:
        console.say(f"zrun: showing the stacks taken for incident {incident['id']}, in attempt {incident['attempt']}")
    return groups


def _collect_stacks(client: Client, job: str, expected: int) -> list[StackGroup]:
    """Request a stack dump and wait for all ranks or a timeout. Returns [{ranks, stack}]."""
    requested_at = str(client.send_command(job, "stacks")["taken"])
    deadline = time.monotonic() + _TIMEOUT_S
    groups: list[StackGroup] = []
    while time.monotonic() < deadline:
        try:
            answer = decode(StackCapture, client.read(job, "stacks"))
        except NotFoundError:
            answer = None  # none has been written yet
        # Ignore a dump from before this request. The timestamps can be compared as text.
        if answer is not None and (answer["taken"] or "") >= requested_at:
            groups = answer["groups"]
            if len(answer["ranks"]) >= expected:
                break
        time.sleep(0.1)
    return groups


def filter_ranks(groups: list[StackGroup], chosen: set[int] | None) -> list[StackGroup]:
    """Restrict the groups to the chosen ranks."""
    if chosen is None:
        return groups
    kept: list[StackGroup] = [
        {**group, "ranks": [rank for rank in group["ranks"] if rank in chosen]} for group in groups
    ]
    return [group for group in kept if group["ranks"]]
