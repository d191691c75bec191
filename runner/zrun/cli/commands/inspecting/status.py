"""`zrun status`: shows a job's status, from its coordinator or its run directory."""

import sys
import time
from typing import Any

import click

from zrun.cli.commands.job_command import job_command
from zrun.cli.output import console
from zrun.cli.output.console import format_duration, table
from zrun.cli.output.progress import format_progress
from zrun.cli.output.verdict import format_attempt, format_way_back, headline, risk_lines
from zrun.client.disk_use import without_deleted
from zrun.client.lookup import Target, as_shown
from zrun.core.failure import FailureKind
from zrun.core.formatting import format_list
from zrun.core.states import FINAL
from zrun.machine.views.account import describe_skipped, is_notable, without_cause

_MAX_RANKS = 64
_MEMORY_USES = {
    "snapshots": "snapshots",
    "staging": "buffers for saving",
    "standbys": "processes ready for a restart",
    "mirrors": "copies of other nodes' snapshots",
}
_FAULTS = {"node": "lost node", "oom": "lack of memory", "poison": "bad batch", "disk": "full disk"}
_FAULTS |= {"membership": "node that is lost again", "hardware": "hardware fault"}
_LONGEST = 280
"""Maximum length of a message line."""


@job_command
@click.option("-w", "--watch", is_flag=True, help="Refresh every 2 s until Ctrl-C.")
def status(target: Target, watch: bool, as_json: bool) -> int:
    """Show the state, ranks, attempts and incidents of JOB."""
    while True:
        found = without_deleted(target.status(), target.folder)
        if as_json:
            console.put_json_line(found) if watch else console.put_json(found)
        else:
            (console.put_line if watch else console.put)("\n".join(describe_status(found)))
        if not watch:
            return 0
        time.sleep(2.0)


def describe_status(found: dict[str, Any]) -> list[str]:
    """Format a job's status as lines of text."""
    found = as_shown(found)
    state = str(found["state"])
    shown = console.paint(state, console.STATE_STYLE.get(state, "bold"), sys.stdout)
    most = _LONGEST - len(f"{found.get('job')}  {state}  ")
    lines = [f"{found.get('job')}  {shown}  {console.one_line(_reason(found, most), most)}".rstrip()]
    if found.get("step"):
        lines.append(f"  {format_progress(found)}")
    losses = (found.get("bad_losses") or [])[-3:]
    lines += [f"  warning: {console.one_line(loss['text'])}{format_way_back(found, loss)}" for loss in losses]
    lines += _format_counters(found)
    lines += [f"  {console.one_line(text, _LONGEST - 2)}" for text in _host_memory(found.get("nodes") or [])]
    lines += _ranks(found)
    lines += [f"  {console.one_line(text, _LONGEST - 2)}" for text in _hardware(found.get("nodes") or [])]
    skipped = [describe_skipped(batch) for batch in found.get("quarantined") or []]
    if requested := found.get("skipped_on_request"):
        skipped.append(f"batches skipped with --skip-batches: {len(requested)}")
    lines += [f"  {text}" for text in skipped[-5:]]
    slow = [f"slow: {one.get('text')}" for one in found.get("stragglers") or []]
    notable = [i for i in found.get("incidents") or [] if i.get("open") or is_notable(i, None)]
    incidents = [f"incident {i.get('id')}: {headline(i)}" for i in notable[-5:]]
    history = [*slow, *map(format_attempt, (found.get("attempts") or [])[-5:]), *incidents]
    lines += [f"  {console.one_line(text, _LONGEST - 2)}" for text in history]
    lines += _newest_checkpoint(found)
    lines += [f"  {text}" for risk in found.get("resume_risks") or [] for text in risk_lines(risk)]
    if found.get("hint"):
        lines.append(f"  next: {console.one_line(found['hint'], _LONGEST - 8)}")
    return lines


def _newest_checkpoint(found: dict[str, Any]) -> list[str]:
    """Until the ranks have resumed, nobody reports the step of the snapshots."""
    known = [*(found.get("checkpoints") or []), *filter(None, [found.get("script_checkpoint")])]
    newest = max(known, key=lambda one: one["step"], default=None)
    place = {"memory": "in memory", "script": f"the script's own {newest and newest.get('path')}"}
    text = f"step {newest['step']} ({place.get(newest['tier'], 'on disk')})" if newest else "none"
    if newest and newest.get("use") == "ignored":
        text += ", which the last restart did not read"
    held = any((node.get("held_memory") or {}).get("snapshots") for node in found.get("nodes") or [])
    if held and found.get("state") in {"RECOVERING", "STARTING", "SETUP"}:
        return [f"  newest checkpoint: {text}; a snapshot in memory may be newer"]
    return [f"  newest checkpoint: {text}"] if newest else []


def _reason(found: dict[str, Any], most: int) -> str:
    """If the reason is too long for its line, omit the incident's headline, which has a line of its own."""
    reason = str(found.get("reason") or "")
    return reason if len(reason) <= most else without_cause(reason, (found.get("incidents") or [{}])[-1]) or reason


def _condition(rank: dict[str, Any], node: dict[str, Any], ended_by_us: set[int]) -> str:
    if rank.get("hung"):
        return "hung"
    if rank.get("state") == "failed" and rank.get("rank") in ended_by_us:
        return "ended"
    if rank.get("state", "alive") == "alive":
        return "not watched" if node.get("state") == "ok" and rank.get("watched") is False else str(node.get("state"))
    return str(rank["state"]) if rank["state"] != "absent" else "ended" if rank.get("pid") else "-"


def _format_counters(found: dict[str, Any]) -> list[str]:
    restarts = found.get("restarts") or {}
    resumes = sum(one.get("began_because") == "asked for" for one in found.get("attempts") or [])
    counts = {"restart": restarts.get("used", resumes) - resumes, "resume": resumes}
    parts = [f"attempt {found['attempt']}"] if found.get("attempt") else []
    parts += [f"{count} {noun}{'s' * (count > 1)}" for noun, count in counts.items() if count > 0]
    if isinstance(found.get("goodput"), int | float):
        parts.append(f"{found['goodput']:.0%} of the time productive")
    lines = ["  " + ", ".join(parts)] if parts else []
    spent = () if found["state"] in FINAL else restarts.get("spent") or ()
    left = [f"{restarts['left'][fault]} after a {_FAULTS.get(fault, fault)}" for fault in spent]
    return [*lines, f"  restarts left until the job gets further: {', '.join(left)}"] if left else lines


def _host_memory(nodes: list[dict[str, Any]]) -> list[str]:
    """Describe the node on which zrun holds the most memory, and what any node has given up."""
    held = {str(node.get("node")): node["held_memory"] for node in nodes if node.get("held_memory")}
    totals = {name: sum(one[use] for use in _MEMORY_USES) for name, one in held.items()}
    lines = []
    if any(totals.values()):
        name = max(totals, key=totals.__getitem__)
        parts = ", ".join(f"{text} {console.size(n)}" for use, text in _MEMORY_USES.items() if (n := held[name][use]))
        others = f", {console.size(sum(totals.values()))} on all nodes" if len(totals) > 1 else ""
        lines.append(f"zrun holds {console.size(totals[name])} of host memory on {name} ({parts}){others}")
    for use, text in _MEMORY_USES.items():
        if names := [name for name, one in held.items() if use in one["given_up"]]:
            lines.append(f"{text} given up on {format_list(names, 1)}: {held[names[0]]['given_up'][use]}")
    return lines


def _hardware(nodes: list[dict[str, Any]]) -> list[str]:
    lines = []
    if gpus := [gpu for node in nodes if node.get("ranks") for gpu in node.get("gpu_status") or []]:
        rates = [gpu["utilization"] for gpu in gpus if gpu["utilization"] is not None]
        busy = f", {sum(rates) / len(rates):.0%} busy (lowest {min(rates):.0%})" if rates else ""
        fullest = max(gpus, key=lambda gpu: gpu["memory_used_bytes"])
        memory = f"{console.size(fullest['memory_used_bytes'])} of {console.size(fullest['memory_bytes'])}"
        lines.append(f"GPUs: {len(gpus)}{busy}, the fullest uses {memory}")
    for key, state in (("hardware_problem", "unhealthy"), ("excluded", "excluded")):
        lines += [f"node {node['node']} is {state}: {node[key]}" for node in nodes if node.get(key)][:_MAX_RANKS]
    return lines


def _ranks(found: dict[str, Any]) -> list[str]:
    ends = (found.get("attempts") or [{}])[-1].get("ends") or []
    ended_by_us = {end["rank"] for end in ends if end.get("kind") == FailureKind.ENDED_BY_US}
    rows = [
        [
            str(rank.get("rank")),
            str(node.get("node")),
            _condition(rank, node, ended_by_us),
            str(rank.get("pid") or "-"),
            str(rank.get("phase")),
            str(rank.get("step") or "-"),
            str(rank.get("batch") or "-"),
            f"{format_duration(rank.get('age_s'))} ago",
            str(rank.get("collective") or ""),
        ]
        for node in found.get("nodes") or []
        for rank in node.get("ranks") or []
    ]
    if not rows:
        return []
    head = ["rank", "node", "state", "pid", "phase", "step", "batch", "last progress", "waits for"]
    lines = [f"  {row}" for row in table(head, rows[:_MAX_RANKS]).splitlines()]
    return [*lines, f"  … and {len(rows) - _MAX_RANKS} more ranks"] if len(rows) > _MAX_RANKS else lines
