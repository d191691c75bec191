"""`zrun status`: shows a job's status, from its coordinator or its run directory.

`describe_status` lists the sections in order. Each function that it calls returns the lines of one section, or none.
"""

import sys
import time
from typing import cast

import click

from zrun.cli.commands.job_command import job_command
from zrun.cli.output import console
from zrun.cli.output.attempt_text import format_attempts
from zrun.cli.output.console import format_duration, table
from zrun.cli.output.incident_text import headline
from zrun.cli.output.progress import format_progress
from zrun.cli.output.resume_notice import describe_losses, describe_resume_point
from zrun.cli.output.slowness import finding_lines, format_time, format_waits
from zrun.cli.output.stall_lines import summarize_stall
from zrun.cli.output.verdict_warnings import format_way_back, risk_lines
from zrun.client.disk_use import without_deleted
from zrun.client.lookup import INTERRUPTED, Target, as_shown
from zrun.core.diagnosis.error_codes import SLOW_EXIT_MARKER
from zrun.core.diagnosis.failure import FailureKind
from zrun.core.states import FINAL, REQUESTED, JobState
from zrun.core.strings.formatting import format_list
from zrun.decisions.views.account import (
    describe_skipped,
    describe_stall,
    describe_wait,
    is_notable,
    with_cause,
    without_cause,
)
from zrun.decisions.views.decoding import StatusView, decode_status, last_attempt, last_incident
from zrun.decisions.views.schema import NodeStatus, RankStatus

_MAX_RANKS = 64
_MEMORY_USES = {
    "snapshots": "snapshots",
    "staging": "buffers for saving",
    "standbys": "processes ready for a restart",
    "mirrors": "copies of other nodes' snapshots",
}
# The words for the classes of fault whose names do not speak for themselves.
_FAULTS = {"node": "lost node", "oom": "lack of memory", "poison": "bad batch or sample", "disk": "full disk"}
_FAULTS |= {"membership": "node that is lost again", "hardware": "hardware fault"}
_NOT_FAILED: dict[str, str] = {FailureKind.ENDED_BY_US: "ended", FailureKind.EARLY: "exited early"}
"""The word for a rank in the state "failed", if its kind of exit is no failure of its own."""
_MAX_LINE_LENGTH = 280


@job_command
@click.option("-w", "--watch", is_flag=True, help="Refresh every 2 s until Ctrl-C.")
def status(target: Target, watch: bool, as_json: bool) -> int:
    """Show the state, ranks, attempts and incidents of JOB."""
    while True:
        status_json = without_deleted(target.status_json(), target.folder)
        if as_json:
            if watch:
                console.put_json_line(status_json)
            else:
                console.put_json(status_json)
        else:
            put = console.put_line if watch else console.put
            put("\n".join(describe_status(decode_status(status_json))))
        if not watch:
            return 0
        time.sleep(2.0)


def describe_status(view: StatusView) -> list[str]:
    """Format a job's status as lines of text."""
    view = as_shown(view)
    details = [
        *_progress(view),
        *_stall(view),
        *_shortened(_slow_exit(view)),
        *_bad_losses(view),
        *_format_counters(view),
        *([format_time(view["time"])] if view["time"] else []),
        *_findings(view),
        *_usage(view["nodes"]),
        *_shortened(_host_memory(view["nodes"])),
        *_ranks(view),
        *_shortened(_hardware(view["nodes"])),
        *_skipped_batches(view),
        *_parent(view),
        *_shortened(_history(view)),
        *_resume_point(view),
        *_newest_checkpoint(view),
        *map(console.escape_control_characters, view["replaced_saves"]),
        *(text for risk in view["resume_risks"] for text in risk_lines(risk)),
        *_shortened([f"next: {view['hint']}"] if view["hint"] else []),
    ]
    return [_title(view), *(f"  {text}" for text in details)]


def _shortened(texts: list[str]) -> list[str]:
    """Cut each text to one line, with room for the two spaces by which `describe_status` indents it."""
    return [console.one_line(text, _MAX_LINE_LENGTH - 2) for text in texts]


def _title(view: StatusView) -> str:
    """Format the job, its state and the reason. A long reason omits the cause, which has a line of its own."""
    state = view["state"]
    incident = last_incident(view)
    reason = with_cause(view["reason"], incident)
    max_length = _MAX_LINE_LENGTH - len(f"{view['job']}  {state}  ")
    if len(reason) > max_length:
        reason = without_cause(view["reason"], incident["headline"]) or reason
    painted = console.paint(state, console.STATE_STYLE.get(state, "bold"), sys.stdout)
    return f"{view['job']}  {painted}  {console.one_line(reason, max_length)}".rstrip()


def _progress(view: StatusView) -> list[str]:
    return [format_progress(view, is_detailed=True)] if view["step"] else []


def _stall(view: StatusView) -> list[str]:
    stall = view.get("stall")
    return [] if stall is None else [summarize_stall(stall), *filter(None, [stall["hint"]])]


def _slow_exit(view: StatusView) -> list[str]:
    """Give an agent's latest warning about ranks that outlive their script, for as long as any does."""
    if not any(_is_exiting(rank) for node in view["nodes"] for rank in node["ranks"]):
        return []
    return [text for text in view["warnings"] if SLOW_EXIT_MARKER in text][-1:]


def _is_exiting(rank: RankStatus) -> bool:
    return rank["state"] == "alive" and rank["phase"] == "done"


def _bad_losses(view: StatusView) -> list[str]:
    losses = view["bad_losses"][-3:]
    return [f"warning: {console.one_line(loss['text'])}{format_way_back(view, loss)}" for loss in losses]


def _skipped_batches(view: StatusView) -> list[str]:
    skipped = [describe_skipped(batch) for batch in view["quarantined"]]
    if requested := view["skipped_on_request"]:
        skipped.append(f"batches skipped with --skip-batches: {len(requested)}")
    return skipped[-5:]


def _findings(view: StatusView) -> list[str]:
    """Format the latest findings. A straggler that is still slow is shown with its current figures."""
    still_slow = {straggler["who"]: f"slow: {straggler['text']}" for straggler in view["stragglers"]}
    others = [
        finding
        for finding in view["findings"]
        if finding["code"] != "straggler" or finding["subject"] not in still_slow
    ]
    return [
        *_shortened(list(still_slow.values())),
        *(text for finding in others[-5:] for text in finding_lines(finding)),
    ]


def _parent(view: StatusView) -> list[str]:
    """Name the checkpoint from which a branch has begun. In the usual place, its path has the parent's id."""
    path = view["parent_checkpoint"]
    if not path or view["job"] in path.split("/"):  # its own, if the first attempts' progress was never reported
        return []
    return [console.escape_control_characters(f"branched from {path}")]


def _history(view: StatusView) -> list[str]:
    """Format the latest attempts and incidents."""
    # A closed incident is left out if it was only a short pause.
    notable = [incident for incident in view["incidents"] if incident["open"] or is_notable(incident, None)]
    attempts = view["attempts"]
    if view["state"] in {JobState.SETUP, JobState.STARTING}:
        attempts = [{**attempt, "outcome": attempt["outcome"] or "starting"} for attempt in attempts]
    return [
        *format_attempts(attempts, 5),
        *(f"incident {incident['id']}: {headline(incident)}" for incident in notable[-5:]),
    ]


def _resume_point(view: StatusView) -> list[str]:
    if (point := view["resume_point"]) is None:
        return []

    # A `condition` replaces a stored state that may be out of date: it is INTERRUPTED if the job's processes have died.
    # The view is `live` if a coordinator has just answered.
    subject = "a fault now would make the job"
    if view["state"] in FINAL or view["condition"] == INTERRUPTED:
        subject = "the job would"
    elif "slurm_job" in view and not view["condition"]:  # it is known to wait for Slurm, and has no processes
        subject = "in its next allocation, the job would"
    elif "slurm_job" in view or not view["live"]:  # the point comes from verdict.json, which knows nothing of snapshots
        subject = "if it lost its memory now, the job would"
    texts = [describe_resume_point(point, subject), *describe_losses(point)]
    return [console.one_line(text, 2 * _MAX_LINE_LENGTH) for text in texts]


def _newest_checkpoint(view: StatusView) -> list[str]:
    """Name the newest checkpoint on disk. The resume point names the snapshot, if a restart would use one."""
    on_disk = (checkpoint for checkpoint in view["checkpoints"] if checkpoint["tier"] != "memory")
    newest = max(on_disk, key=lambda checkpoint: checkpoint["step"], default=None)
    script_save = view["script_checkpoint"]
    text = ""
    if script_save and (newest is None or script_save["step"] > newest["step"]):
        text = f"step {script_save['step']} (the script's own {script_save['path']})"
        if script_save["use"] == "ignored":
            text += ", but the last restart read no checkpoint"
        elif script_save["use"] == "older":
            text += ", but the last restart loaded an older checkpoint than the newest"
    elif newest:
        text = f"step {newest['step']} (on disk)"

    # Until the ranks have resumed, nobody reports the step of the snapshots.
    has_snapshots = any(node["held_memory"]["snapshots"] for node in view["nodes"])
    if has_snapshots and view["state"] in {JobState.RECOVERING, JobState.STARTING, JobState.SETUP}:
        if not text:
            return ["no checkpoint on disk; the ranks will look for a snapshot in memory"]
        text += "; a snapshot in memory may be newer"
    return [f"newest checkpoint: {text}"] if text else []


def _format_counters(view: StatusView) -> list[str]:
    restarts = view["restarts"]
    # `used` also counts the attempts that the user asked for, as with `zrun resume`. Those are shown apart.
    resumes = sum(attempt["began_because"] == REQUESTED for attempt in view["attempts"])
    counts = {"restart": restarts["used"] - resumes, "resume": resumes}
    parts = [f"attempt {view['attempt']}"] if view["attempt"] else []
    parts += [f"{count} {noun}{'s' * (count > 1)}" for noun, count in counts.items() if count > 0]
    if view["goodput"] is not None:
        parts.append(f"{view['goodput']:.0%} of the time in training")
    lines = [", ".join(parts)] if parts else []

    # `spent` names the classes of fault that have used a part of their budget.
    spent = () if view["state"] in FINAL else restarts["spent"]
    if left := [f"{restarts['left'][fault]} after a {_FAULTS.get(fault, fault)}" for fault in spent]:
        lines.append(f"restarts left: {', '.join(left)} (progress renews them)")
    return lines


def _usage(nodes: list[NodeStatus]) -> list[str]:
    """Give the highest use of each resource by any rank."""
    node_usages = [usage for node in nodes if (usage := node["usage"]) is not None]
    ranks = [rank for usage in node_usages for rank in usage["ranks"]]
    if not ranks:
        return []

    parts = [f"{console.size(max(rank['host_bytes'] for rank in ranks))} of host memory"]
    if on_gpu := max(rank["gpu_bytes"] or 0 for rank in ranks):
        parts.append(f"{console.size(on_gpu)} of GPU memory between steps")
    # For a resource with a limit, show the rank or node that is closest to it.
    fullest_rank = min(ranks, key=lambda rank: rank["open_files_limit"] - rank["open_files"])
    parts.append(f"{fullest_rank['open_files']:,} of {fullest_rank['open_files_limit']:,} open files")
    fullest_node = min(node_usages, key=lambda usage: usage["shm_limit_bytes"] - usage["shm_bytes"])
    in_shm = f"{console.size(fullest_node['shm_bytes'])} of {console.size(fullest_node['shm_limit_bytes'])}"
    return [f"a rank uses up to {', '.join(parts)}; /dev/shm holds {in_shm}"]


def _host_memory(nodes: list[NodeStatus]) -> list[str]:
    """Describe the node on which zrun holds the most memory, and what any node has given up."""
    held = {node["node"]: cast("dict[str, int]", node["held_memory"]) for node in nodes}
    totals = {name: sum(sizes[use] for use in _MEMORY_USES) for name, sizes in held.items()}
    lines = []
    if any(totals.values()):
        name = max(totals, key=totals.__getitem__)
        parts = ", ".join(
            f"{text} {console.size(size)}" for use, text in _MEMORY_USES.items() if (size := held[name][use])
        )
        others = f", {console.size(sum(totals.values()))} on all nodes" if len(totals) > 1 else ""
        lines.append(f"zrun holds {console.size(totals[name])} of host memory on {name} ({parts}){others}")

    # For each node, the uses of memory that zrun has dropped there, each with the reason.
    given_up = {node["node"]: node["held_memory"]["given_up"] for node in nodes}
    for use, text in _MEMORY_USES.items():
        if names := [name for name, reasons in given_up.items() if use in reasons]:
            lines.append(f"{text} given up on {format_list(names, 1)}: {given_up[names[0]][use]}")
    return lines


def _hardware(nodes: list[NodeStatus]) -> list[str]:
    lines = []
    if gpus := [gpu for node in nodes if node["ranks"] for gpu in node["gpu_status"]]:
        rates = [gpu["utilization"] for gpu in gpus if gpu["utilization"] is not None]
        busy = f", {sum(rates) / len(rates):.0%} busy (lowest {min(rates):.0%})" if rates else ""
        fullest = max(gpus, key=lambda gpu: gpu["memory_used_bytes"])
        memory = f"{console.size(fullest['memory_used_bytes'])} of {console.size(fullest['memory_bytes'])}"
        lines.append(f"GPUs: {len(gpus)}{busy}, the fullest uses {memory}")

    unhealthy = [
        f"node {node['node']} is unhealthy: {node['hardware_problem']}" for node in nodes if node["hardware_problem"]
    ]
    excluded = [f"node {node['node']} is excluded: {node['excluded']}" for node in nodes if node["excluded"]]
    return [*lines, *unhealthy[:_MAX_RANKS], *excluded[:_MAX_RANKS]]


def _ranks(view: StatusView) -> list[str]:
    """Format the table of ranks."""
    exit_kinds = {end["rank"]: end["kind"] for end in last_attempt(view)["ends"]}
    age_suffix = "before the end" if view["state"] in FINAL else "ago"

    rows = [
        [
            str(rank["rank"]),
            node["node"],
            _rank_state_word(rank, node, exit_kinds.get(rank["rank"], "")),
            str(rank["pid"] or "-"),
            rank["phase"],
            str(rank["step"] or "-"),
            rank["batch"] or "-",
            *([format_waits(rank["time"])] if view["time"] else []),
            f"{format_duration(rank['age_s'])} {age_suffix}",
            describe_wait(rank),
        ]
        for node in view["nodes"]
        for rank in node["ranks"]
    ]
    if not rows:
        return []

    waits = ["waited: data/ranks"] if view["time"] else []
    head = ["rank", "node", "state", "pid", "phase", "step", "batch", *waits, "last progress", "waits for"]
    lines = table(head, rows[:_MAX_RANKS]).splitlines()
    return [*lines, f"… and {len(rows) - _MAX_RANKS} more ranks"] if len(rows) > _MAX_RANKS else lines


def _rank_state_word(rank: RankStatus, node: NodeStatus, exit_kind: str) -> str:
    """Return the word for a rank in the `state` column. `exit_kind` is empty unless the rank has exited."""
    state = rank["state"]
    if rank["hung"]:
        return "hung"
    if state == "failed":
        return _NOT_FAILED.get(exit_kind, state)
    if state == "absent":  # it has no process: not any more if it has a pid, and otherwise not yet
        return "ended" if rank["pid"] else "-"
    if state != "alive":
        return state
    if node["state"] != "ok":
        return "unreachable" if node["state"] in {"silent", "gone"} else node["state"]
    if _is_exiting(rank):
        return "exiting"
    return (describe_stall(rank) or "ok") if rank["watched"] else "not watched"
