"""`zrun ls`: lists the jobs in the registry and in ./runs, or at a coordinator.

The *registry* is this user's index of launched runs. Each job becomes a row (`_row`), which is filtered and then
printed as JSON or in a table. A row's `state` is the last known one. Its `condition`, such as INTERRUPTED, is set if
that may no longer hold, and the table then shows it instead. With `--nodes`, the command lists a coordinator's nodes.
"""

import re
import sys
import time
from collections.abc import Iterator
from datetime import datetime
from itertools import islice
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import click

from zrun.cli.options import coordinator_option, json_option, parse_age, parse_label
from zrun.cli.output import console
from zrun.client import unlisted_runs
from zrun.client.disk_use import add_disk_use
from zrun.client.lookup import INTERRUPTED, as_shown, connect, locate, running_launch
from zrun.client.stored import read_spec
from zrun.core import env
from zrun.core.errors import UsageError, ZrunError
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.core.strings.formatting import format_list, format_timestamp
from zrun.decisions.views.account import describe_overdue
from zrun.decisions.views.decoding import StatusView, decode, decode_status, last_attempt
from zrun.decisions.views.job_list import first_start, format_command
from zrun.decisions.views.schema import JobSummary
from zrun.formats.metrics.last_values import find_last_record
from zrun.formats.metrics.records import list_files

UNKNOWN: Final = "UNKNOWN"
"""The state shown for a job whose coordinator does not respond, or whose nodes do not report."""
_DEFAULT_ROWS: Final = 30
_MOST_NAMED: Final = 3
_ARGUMENTS_WIDTH: Final = 50
_LONGEST_OPTION: Final = 120
_BEFORE_OPTION: Final = re.compile(
    r" (?=--?[a-zA-Z]|\+*[\w./]+=)"  # a space before an option or a `key=value` word
    r"(?=(?:[^']*'[^']*')*[^']*$)"  # that is outside quotes, because an even number of them follows
)
_FOLDER_OF_PROGRAM: Final = re.compile(r"^/\S*/")


class _ListedJob(JobSummary):
    labels: dict[str, str]


@click.command("ls")
@click.option("-a", "--all", "everything", is_flag=True, help="Show all jobs (default: the newest 30).")
@click.option("-s", "--state", metavar="STATE,…", help="Show only jobs in these states.")
@click.option("--since", metavar="T", help="Show only jobs started within this duration, such as 7d.")
@click.option(
    "--label",
    "labels",
    multiple=True,
    metavar="K=V",
    help="Show only jobs with this label; if repeated, all must match.",
)
@click.option("--metric", "metrics", multiple=True, metavar="NAME", help="Add this metric's last value; repeatable.")
@click.option("--nodes", is_flag=True, help="List the coordinator's nodes instead of its jobs.")
@click.option("--clear", metavar="NODE", help="With --nodes: clear this node's fault history and end its quarantine.")
@coordinator_option
@json_option
def ls(
    everything: bool,
    state: str | None,
    since: str | None,
    labels: tuple[str, ...],
    metrics: tuple[str, ...],
    nodes: bool,
    clear: str | None,
    coordinator: str | None,
    as_json: bool,
) -> int:
    """List jobs, newest first."""
    address = coordinator or env.get(env.COORDINATOR)
    if nodes or clear:
        if metrics:
            raise UsageError("--metric applies to jobs, not to nodes", "leave out --metric or --nodes")
        return _show_nodes(address, clear, as_json)

    wanted_labels = dict(parse_label(text) for text in labels)
    wanted_states = _parse_states(state) if state else set()
    earliest_start = time.time() - parse_age(since) if since else 0.0
    all_rows = _list_remote(address, earliest_start, wanted_states) if address else _list_local(earliest_start)
    # These are generators, so that only as many jobs are asked for their status as it takes to fill the list.
    labelled = (
        row if as_json else _as_shown(row) for row in all_rows if wanted_labels.items() <= row["labels"].items()
    )
    chosen = (row for row in labelled if not wanted_states or wanted_states & _states_of(row))
    rows = list(islice(chosen, None if everything else _DEFAULT_ROWS))
    add_disk_use(rows, "dir")  # measures each row's "dir", and adds "disk_bytes" and "disk_exact"
    if metrics:
        _add_metrics(rows, metrics)

    if as_json:
        console.put_json(rows)
    elif not rows:
        console.say("zrun: no jobs")
    else:
        head = [
            "job",
            "state",
            "step",
            "loss",
            *dict.fromkeys(metrics),
            "attempt",
            "started",
            "disk",
            "arguments",
            "reason",
        ]
        cells = [_cells(row, arguments) for row, arguments in zip(rows, _tell_apart(rows), strict=True)]
        lines = console.table(head, cells).splitlines()
        console.put(console.paint(lines[0], "bold", sys.stdout))
        for row, text in zip(rows, lines[1:], strict=True):
            style = console.STATE_STYLE.get(row["state"])
            console.put(console.paint(text, style, sys.stdout) if style else text)
    return 0


def _parse_states(text: str) -> set[str]:
    """Parse `failed,stopped` into canonical state names. Raises UsageError."""
    wanted = {word.strip().upper() for word in text.split(",")}
    known = [*JobState, INTERRUPTED, UNKNOWN]
    if wrong := wanted.difference(known):
        raise UsageError(f"unknown job state {', '.join(sorted(wrong)) or text!r}", f"one of {', '.join(known)}")
    return wanted


def _states_of(row: dict[str, Any]) -> set[str]:
    """Return the states by which `--state` finds a row. A job that is out of contact may well be running."""
    return {JobState.RUNNING, UNKNOWN} if row["no_contact"] else {row["state"], row["condition"]}


def _list_local(earliest_start: float) -> Iterator[dict[str, Any]]:
    for entry in unlisted_runs.list_all_runs():
        # While a command's job has a launch running below it, only the launch is listed.
        if entry.started >= earliest_start and not running_launch(RunFolder(entry.folder)):
            try:
                status = locate(entry.job, entry.name, entry.dir, entry.coordinator).status()
            except (ZrunError, OSError) as error:
                status = decode_status({"state": UNKNOWN, "reason": str(error)})
            yield _row(entry.job, entry.name, status, str(entry.dir), entry.started)


def _list_remote(address: str, earliest_start: float, states: set[str]) -> Iterator[dict[str, Any]]:
    if UNKNOWN in states:  # a coordinator lists a job whose nodes do not report as RUNNING
        states = states | {JobState.RUNNING}
    with connect(address) as client:
        for listed in client.iter_jobs(state=",".join(sorted(states))):
            job = decode(_ListedJob, listed)
            started = datetime.fromisoformat(job["submitted"]).timestamp() if job["submitted"] else None
            if (started or 0.0) < earliest_start:
                return  # the remaining jobs are older still
            status = decode_status({**job, "live": job["state"] not in FINAL})  # its coordinator just responded
            row = _row(job["job"], job["name"], status, job["run_dir"], started)
            yield row | {"command": job["command"] or row["command"], "labels": job["labels"] or row["labels"]}


def _row(job: str, name: str, status: StatusView, folder: str, started: float | None) -> dict[str, Any]:
    """Return one job as `--json` shows it."""
    stamp = None if started is None else format_timestamp(started, timespec="seconds")
    newest_attempt = last_attempt(status)
    spec = read_spec(RunFolder(Path(folder)) if folder else None)

    return {
        "job": job,
        "name": name,
        "state": status["state"],
        "condition": status["condition"],
        "reason": status["reason"],
        "step": status["step"] or newest_attempt["last_step"],
        "attempt": status["attempt"] or newest_attempt["attempt"] or None,
        "live": status["live"],
        "started": stamp,
        "dir": folder,
        "labels": spec["labels"],
        "submitted": first_start(status) or stamp,
        "command": format_command(spec["run"]),
        "loss": status["loss"],
        "no_progress_s": status["no_progress_s"],
        "no_contact": status["no_contact"],
    }


def _add_metrics(rows: list[dict[str, Any]], names: tuple[str, ...]) -> None:
    """Add "metrics" to each row: by name, the last value with its step and attempt, or None."""
    unreadable = []
    for row in rows:
        row["metrics"] = dict.fromkeys(names)
        folder = RunFolder(Path(row["dir"]))
        try:
            folder.spec_json.stat()  # a coordinator's run may be on another machine
            files = list_files(folder)
            for name in row["metrics"]:
                if (last := find_last_record(files, name)) is not None:
                    row["metrics"][name] = {"value": last.values[name], "step": last.step, "attempt": last.attempt}
        except OSError:
            unreadable.append(row["job"])

    if unreadable:
        console.say(f"zrun: the metrics of {format_list(unreadable, _MOST_NAMED)} cannot be read from here")
    for name in dict.fromkeys(names):
        if len(rows) > len(unreadable) and not any(row["metrics"][name] for row in rows):
            console.say(f"zrun: found no values of {name!r}; `zrun metrics JOB` shows what a job has reported")


def _as_shown(row: dict[str, Any]) -> dict[str, Any]:
    """Return a row for the table: its condition replaces its state, and its reason says if progress is overdue."""
    shown = as_shown(decode_status(row))
    reason = "; ".join(filter(None, [describe_overdue(shown), shown["reason"]]))
    return row | {"state": shown["state"], "reason": reason}


def _tell_apart(rows: list[dict[str, Any]]) -> Iterator[str]:
    """Yield each run's command, or only the options in which it differs from others of its name.

    Two runs of `train.py --epochs 3` with different rates are shown as `… --lr 0.1` and `… --lr 0.2`.

    An absolute path of the program, as a tool gives it, would fill the column. It is cut down to the file's name.
    """
    parts = [_BEFORE_OPTION.split(row["command"]) for row in rows]
    parts_by_name: dict[str, list[set[str]]] = {}
    positions = []
    for row, own_parts in zip(rows, parts, strict=True):
        namesakes = parts_by_name.setdefault(row["name"], [])
        positions.append(len(namesakes))
        namesakes.append(set(own_parts))
    common_parts = {name: set.intersection(*namesakes) for name, namesakes in parts_by_name.items()}

    for row, own_parts, position in zip(rows, parts, positions, strict=True):
        differing = [part for part in own_parts if part not in common_parts[row["name"]]]
        if not differing:
            yield console.one_line(_FOLDER_OF_PROGRAM.sub("…/", row["command"]), _ARGUMENTS_WIDTH)
            continue
        # If every part differs, the program's folder may be what tells the runs apart.
        text = " ".join(["…", *differing]) if len(differing) < len(own_parts) else row["command"]
        if len(text) <= _ARGUMENTS_WIDTH:
            yield console.one_line(text)
        else:
            neighbours = parts_by_name[row["name"]][max(0, position - _DEFAULT_ROWS) : position + _DEFAULT_ROWS]
            yield _shorten(differing, set(own_parts), neighbours)


def _shorten(differing: list[str], own_parts: set[str], neighbours: list[set[str]]) -> str:
    """Begin with the options that tell a run from the most similar ones, so that the cut does not hide them."""
    distances = [(len(own_parts ^ other), other) for other in neighbours]
    # For each option, the distance to the most similar run that lacks it.
    nearest = {
        part: min((distance for distance, other in distances if part not in other), default=sys.maxsize)
        for part in differing
    }
    ordered = sorted(differing, key=nearest.__getitem__)
    width = max(_ARGUMENTS_WIDTH, min(len(f"… {ordered[0]} …"), _LONGEST_OPTION))
    return console.one_line(" ".join(["…", *ordered]), width)


def _cells(row: dict[str, Any], arguments: str) -> list[str]:
    started = row["submitted"]
    return [
        row["job"],
        row["state"],
        str(row["step"] or "-"),
        *map(_value_cell, [row["loss"], *row.get("metrics", {}).values()]),
        str(row["attempt"] or "-"),
        f"{datetime.fromisoformat(started).astimezone():%Y-%m-%d %H:%M}" if started else "-",
        ("≥" if row["disk_bytes"] and not row["disk_exact"] else "") + console.size(row["disk_bytes"]),
        arguments or "-",
        "" if row["state"] == JobState.SUCCEEDED else console.one_line(str(row["reason"]), 60),
    ]


def _value_cell(reported: dict[str, Any] | None) -> str:
    value = reported["value"] if reported else None
    if value is None:
        return "-"
    return f"{value:.4g}" if isinstance(value, float) else console.one_line(str(value), 20)


def _show_nodes(address: str, clear: str | None, as_json: bool) -> int:
    """Print the nodes, after clearing the fault history of node `clear` if given."""
    if not address:
        raise UsageError("--nodes requires a coordinator", "pass --coordinator URL or set ZRUN_COORDINATOR")
    with connect(address) as client:
        if clear:
            client.call("POST", f"/api/nodes/{quote(clear, safe='')}/clear")
        nodes: list[dict[str, Any]] = client.call("GET", "/api/nodes")["nodes"]

    if as_json:
        console.put_json(nodes)
    elif not nodes:
        console.say("zrun: no nodes; add one with `zrun token --join`")
    else:
        console.put(
            console.table(["node", "state", "gpus", "memory", "jobs", "reason"], [_node_cells(node) for node in nodes])
        )
    return 0


def _node_cells(node: dict[str, Any]) -> list[str]:
    reason = str(node["reason"])
    if node["quarantine_left_s"]:
        reason += f", {node['quarantine_left_s'] / 60:.0f} min left; release it with --clear {node['node']}"
    memory = f"{node['memory_bytes'] / (1 << 30):.0f} GiB"
    return [node["node"], node["condition"], str(node["gpus"]), memory, ", ".join(node["jobs"]) or "-", reason]
