"""`zrun incidents`: shows a job's failures, their causes and their cost."""

import click

from zrun.cli.commands.job_choice import announce_choice
from zrun.cli.options import coordinator_option, job_argument, json_option
from zrun.cli.output import console
from zrun.cli.output.incident_text import format_cause, headline
from zrun.client.lookup import find, find_training, read_json
from zrun.core.errors import NotFoundError
from zrun.core.release import without_stamp
from zrun.decisions.views.account import itemize_cost, summarize_cost, without_cause
from zrun.decisions.views.decoding import decode, decode_status
from zrun.decisions.views.schema import IncidentSummary


@click.command()
@job_argument
@click.argument("number", required=False, type=int)
@coordinator_option
@json_option
def incidents(job: str | None, number: int | None, coordinator: str | None, as_json: bool) -> int:
    """List the incidents of JOB, or show incident NUMBER with its evidence."""
    if job is not None and number is None and job.isdecimal():
        number = int(job)  # `zrun incidents 2` refers to the newest job
        job = None
    # If JOB is a whole command, the text shows the launch that is running below it. JSON is always of JOB itself.
    target = find(job, coordinator) if as_json else find_training(job, coordinator)
    announce_choice(job, target, coordinator)
    if "incidents" not in (status := target.status_json()):  # this node has only its own part of the run directory
        raise NotFoundError(f"the incidents of {target.job} are not on this node", "run this on the first node")

    records = status["incidents"] or []
    summaries = decode_status(status)["incidents"]
    if number is None:
        if as_json:
            console.put_json(records)
        elif not summaries:
            console.say(f"zrun: {target.job} has no incidents")
        else:
            console.put("\n".join(summary(incident) for incident in summaries))
        return 0

    record = next((record for record in records if decode(IncidentSummary, record)["id"] == number), None)
    if record is None:
        raise NotFoundError(f"{target.job} has no incident {number}", f"number of incidents: {len(summaries)}")
    folder = target.folder.incident(number) if target.folder else None
    with_evidence = {**record, **(without_stamp(read_json(folder / "incident.json")) if folder else {})}
    if as_json:
        console.put_json(with_evidence)
        return 0

    detail = decode(IncidentSummary, with_evidence)
    console.put(f"incident {number} in attempt {detail['attempt'] or '?'}: {_cost(detail)}")
    for text in format_cause(detail):
        console.put(console.escape_control_characters(text))
    decision = without_cause(detail["decision"], detail["headline"])
    resolution = without_cause(detail["resolution"] or "", detail["headline"])
    # The resolution may end by repeating the decision, which has a line of its own.
    resolution = resolution.removesuffix(decision).rstrip(": ")
    for label, text in (("decided", decision), ("then", resolution), ("cost", itemize_cost(detail["cost"]))):
        if text:
            console.put(console.escape_control_characters(f"  {label:<10}{text}"))

    if folder is not None and folder.is_dir():
        if (roll_call := folder / "roll-call.txt").is_file():
            console.put(
                "\n" + console.escape_control_characters(roll_call.read_text("utf-8", errors="replace")).rstrip()
            )
        names = sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file())
        console.put(f"\nevidence in {folder}: {', '.join(names) or 'none'}")
    return 0


def summary(incident: IncidentSummary) -> str:
    parts = itemize_cost(incident["cost"])
    return f"{incident['id']}  {headline(incident)}  ({_cost(incident)})" + (f"\n   {parts}" if parts else "")


def _cost(incident: IncidentSummary) -> str:
    """Format as `detected in 0.0s, recovered in 0.4s, 3 steps lost`. For a suspected hang, say how it ended."""
    outcome = without_cause(incident["resolution"] or "open", incident["headline"])
    return console.one_line(outcome if incident["suspicion"] else ", ".join(summarize_cost(incident)) or outcome)
