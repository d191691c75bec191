"""`zrun ls`: lists the jobs in the registry or at a coordinator."""

import sys
import time
from datetime import datetime
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import click

from zrun.cli.options import coordinator_option, json_option, parse_duration, parse_label
from zrun.cli.output import console
from zrun.client import registry
from zrun.client.lookup import Target, read_json, token_from_env
from zrun.core import env
from zrun.core.errors import UsageError, ZrunError
from zrun.core.formatting import format_timestamp
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState

UNKNOWN: Final = "UNKNOWN"
"""The state shown for a job whose coordinator does not respond."""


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
@click.option("--nodes", is_flag=True, help="List the coordinator's nodes instead of its jobs.")
@click.option("--clear", metavar="NODE", help="With --nodes: clear this node's fault history and end its quarantine.")
@coordinator_option
@json_option
def ls(
    everything: bool,
    state: str | None,
    since: str | None,
    labels: tuple[str, ...],
    nodes: bool,
    clear: str | None,
    coordinator: str | None,
    as_json: bool,
) -> int:
    """List jobs, newest first."""
    address = coordinator or env.get(env.COORDINATOR)
    if nodes or clear:
        return _show_nodes(address, clear, as_json)
    asked = dict(parse_label(text) for text in labels)
    wanted = _parse_states(state) if state else set()
    oldest = time.time() - parse_duration(since) if since else 0.0
    rows = _list_remote(address, oldest) if address else _list_local(oldest)
    if wanted:
        rows = [row for row in rows if row["state"] in wanted]
    rows = [row for row in rows if asked.items() <= row["labels"].items()]
    rows = rows if everything else rows[:30]
    if as_json:
        console.put_json(rows)
    elif not rows:
        console.say("zrun: no jobs")
    else:
        head = ["job", "name", "state", "step", "attempt", "started", "reason"]
        lines = console.table(head, [_cells(row) for row in rows]).splitlines()
        console.put(console.paint(lines[0], "bold", sys.stdout))
        for row, text in zip(rows, lines[1:], strict=True):
            style = console.STATE_STYLE.get(row["state"])
            console.put(console.paint(text, style, sys.stdout) if style and console.coloured(sys.stdout) else text)
    return 0


def _parse_states(text: str) -> set[str]:
    """Parse `failed,stopped` into canonical state names. Raises UsageError."""
    wanted = {word.strip().upper() for word in text.split(",")}
    known = [*JobState, UNKNOWN]
    if wrong := wanted.difference(known):
        raise UsageError(f"unknown job state {', '.join(sorted(wrong)) or text!r}", f"one of {', '.join(known)}")
    return wanted


def _list_local(oldest: float) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = []
    for entry in registry.known():
        if entry.started >= oldest:
            folder = RunFolder(entry.folder) if entry.folder.is_dir() else None
            target = Target(entry.job, entry.name, folder, entry.coordinator)
            try:
                found = target.status()
            except ZrunError as error:
                found = {"state": UNKNOWN, "reason": str(error)}
            rows.append(_row(entry.job, entry.name, found, str(entry.dir), entry.started))
    return rows


def _list_remote(address: str, oldest: float) -> list[dict[str, Any]]:
    from zrun.client.http import Client

    with Client(address, token_from_env()) as client:
        jobs = client.jobs()
    rows: list[dict[str, Any]] = []
    for job in jobs:
        started = datetime.fromisoformat(job["submitted"]).timestamp() if job.get("submitted") else None
        if (started or 0.0) >= oldest:
            found = {**job, "live": job["state"] not in FINAL}  # its coordinator just responded
            rows.append(_row(str(job["job"]), str(job["name"]), found, str(job.get("run_dir") or ""), started))
    return rows


def _row(job: str, name: str, found: dict[str, Any], folder: str, started: float | None) -> dict[str, Any]:
    stamp = None if started is None else format_timestamp(started, timespec="seconds")
    attempts = found.get("attempts") or []
    last = attempts[-1] if attempts else {}
    return {
        "job": job,
        "name": name,
        "state": str(found.get("state")),
        "reason": found.get("reason") or "",
        "step": found.get("step") or last.get("last_step"),
        "attempt": found.get("attempt") or last.get("attempt"),
        "live": bool(found.get("live")),
        "started": stamp,
        "dir": folder,
        "labels": _labels(found, folder),
    }


def _labels(found: dict[str, Any], folder: str) -> dict[str, str]:
    """Return the job's labels from its status, falling back to the local run directory."""
    labels = found.get("labels")
    if not isinstance(labels, dict):
        labels = read_json(RunFolder(Path(folder)).spec_json).get("labels") if folder else None
    return {str(key): str(value) for key, value in labels.items()} if isinstance(labels, dict) else {}


def _cells(row: dict[str, Any]) -> list[str]:
    reason = str(row["reason"])
    return [
        row["job"],
        row["name"],
        row["state"],
        str(row["step"] or "-"),
        str(row["attempt"] or "-"),
        str(row["started"] or "-"),
        reason if len(reason) <= 80 else reason[:79] + "…",
    ]


def _show_nodes(address: str, clear: str | None, as_json: bool) -> int:
    """Print the nodes, after clearing the fault history of node `clear` if given."""
    from zrun.client.http import Client

    if not address:
        raise UsageError("--nodes requires a coordinator", "pass --coordinator URL or set ZRUN_COORDINATOR")
    with Client(address, token_from_env()) as client:
        if clear:
            client.call("POST", f"/api/nodes/{quote(clear, safe='')}/clear")
        found: list[dict[str, Any]] = client.call("GET", "/api/nodes")["nodes"]
    if as_json:
        console.put_json(found)
    elif not found:
        console.say("zrun: no nodes; add one with `zrun token --join`")
    else:
        console.put(
            console.table(["node", "state", "gpus", "memory", "jobs", "reason"], [_node_cells(node) for node in found])
        )
    return 0


def _node_cells(node: dict[str, Any]) -> list[str]:
    reason = str(node["reason"])
    if node["quarantine_left_s"]:
        reason += f", {node['quarantine_left_s'] / 60:.0f} min left; release it with --clear {node['node']}"
    memory = f"{node['memory_bytes'] / (1 << 30):.0f} GiB"
    return [node["node"], node["state"], str(node["gpus"]), memory, ", ".join(node["jobs"]) or "-", reason]
