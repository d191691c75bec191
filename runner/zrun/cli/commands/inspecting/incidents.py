"""`zrun incidents`: shows a job's failures, their causes and their cost."""

import click

from zrun.cli.options import coordinator_option, job_argument, json_option
from zrun.cli.output import console
from zrun.cli.output.verdict import format_cause, headline
from zrun.client.lookup import find, find_training, read_json
from zrun.core.errors import NotFoundError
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
        number, job = int(job), None  # `zrun incidents 2` refers to the newest job
    target = find(job, coordinator) if as_json else find_training(job, coordinator)
    if "incidents" not in (status := target.status_json()):  # this node has only its own part of the run directory
        raise NotFoundError(f"the incidents of {target.job} are not on this node", "run this on the first node")
    written = status["incidents"] or []
    found = decode_status(status)["incidents"]
    if number is None:
        if as_json:
            console.put_json(written)
        elif not found:
            console.say(f"zrun: {target.job} has no incidents")
        else:
            console.put("\n".join(summary(one) for one in found))
        return 0
    one = next((one for one in written if decode(IncidentSummary, one)["id"] == number), None)
    if one is None:
        raise NotFoundError(f"{target.job} has no incident {number}", f"number of incidents: {len(found)}")
    folder = target.folder.incident(number) if target.folder else None
    with_evidence = {**one, **(read_json(folder / "incident.json") if folder else {})}
    if as_json:
        console.put_json(with_evidence)
        return 0
    detail = decode(IncidentSummary, with_evidence)
    console.put(f"incident {number} in attempt {detail['attempt'] or '?'}: {_cost(detail)}")
    for text in format_cause(detail):
        console.put(console.clean(text))
    decided = without_cause(detail["decision"], detail["headline"])
    then = without_cause(detail["resolution"] or "", detail["headline"])
    then = then.removesuffix(decided).rstrip(": ")
    for label, text in (("decided", decided), ("then", then), ("cost", itemize_cost(detail["cost"]))):
        if text:
            console.put(console.clean(f"  {label:<10}{text}"))
    if folder is not None and folder.is_dir():
        if (roll_call := folder / "roll-call.txt").is_file():
            console.put("\n" + console.clean(roll_call.read_text(errors="replace")).rstrip())
        names = sorted(str(p.relative_to(folder)) for p in folder.rglob("*") if p.is_file())
        console.put(f"\nevidence in {folder}: {', '.join(names) or 'none'}")
    return 0


def summary(one: IncidentSummary) -> str:
    parts = itemize_cost(one["cost"])
    return f"{one['id']}  {headline(one)}  ({_cost(one)})" + (f"\n   {parts}" if parts else "")


def _cost(one: IncidentSummary) -> str:
    """Format as `detected in 0.0s, recovered in 0.4s, 3 steps lost`. A pause shows how it ended."""
    outcome = without_cause(one["resolution"] or "open", one["headline"])
    return console.one_line(outcome if one["suspicion"] else ", ".join(summarize_cost(one)) or outcome)
