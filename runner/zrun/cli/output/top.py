"""Renders the `zrun top` screen from the dashboard's data.

From top to bottom, the screen has the job's state and progress, its latest incidents, and its ranks. The data has two
parts: `story` is the job's history, and `now` its current state. `now["ranks"]` has one byte per rank in `states`, the
ranks' distribution over the nodes in `seats`, and the unhealthy ranks in `unwell`.
"""

from base64 import b64decode
from collections import Counter
from collections.abc import Sequence
from typing import Final

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from zrun.cli.output import console
from zrun.cli.output.progress import format_speed
from zrun.cli.output.stall_lines import summarize_stall
from zrun.coordinator.api.responses import DashboardState, LiveUpdate
from zrun.decisions.views.account import (
    describe_overdue,
    describe_skipped,
    describe_stall,
    describe_wait,
    is_advancing,
    state_cause,
    summarize_cost,
    with_cause,
    without_cause,
)
from zrun.decisions.views.no_contact import show_no_contact
from zrun.decisions.views.schema import IncidentSummary, JobHistory, PlacedRank

CELLS: Final = (
    ("·", "dim", "no process"),
    ("□", "dim", "starting"),
    ("■", "blue", "training"),
    ("▤", "magenta", "evaluating"),
    ("▥", "magenta", "saving"),
    ("◆", "magenta", "custom phase or not watched"),
    ("✓", "green", "finished"),
    ("‖", "yellow", "suspended"),
    ("○", "red", "unreachable"),
    ("/", "bold red", "hung"),
    ("✕", "bold red", "failed"),
)
"""(symbol, style, label), indexed by a rank's state byte (decisions/views/rank_grid.py). A higher byte is worse."""
_AT_WORK: Final = range(1, 5)
"""The indices in CELLS from "starting" to "saving", whose labels say that a rank is doing something."""
_OUTDATED_S: Final = 2.0
_MAX_RANK_SYMBOLS: Final = 2000
"""Above this many ranks, each symbol stands for a node and shows its worst rank."""
_STYLES: Final = {"red": "bold red", "green": "bold green", "yellow": "bold yellow", "cyan": "bold cyan"}


def render_screen(view: DashboardState, width: int, height: int, *, silent_s: float = 0.0) -> RenderableType:
    """Render a response of /api/jobs/JOB/page, omitting the least important rows to fit the height.

    `silent_s` is the time for which no update has come from the coordinator.
    """
    history = view["story"]
    now = view["now"]
    outdated = silent_s > _OUTDATED_S
    head = [*_head(history, now, width, outdated=outdated), Text()]
    if outdated:
        label = f"no update for {console.format_duration(silent_s)}: training does not depend on the coordinator"
        head.append(Text(label, style="yellow"))
    incidents = _incidents(history["incidents"], width)
    # Six rows are reserved for the lines around the grid of ranks, such as its legend.
    free_rows = max(3, height - len(head) - len(incidents) - 6)
    ranks: list[RenderableType] = _ranks(now, width, free_rows)
    return Group(*head, *incidents, *ranks)


def _head(history: JobHistory, now: LiveUpdate, width: int, *, outdated: bool) -> list[RenderableType]:
    """Render the state, the latest warnings and the progress."""
    now = show_no_contact(now)
    state = now["state"]
    title = Text.assemble(
        (f" {state} ", f"reverse {_STYLES.get(console.STATE_STYLE.get(state, ''), 'bold')}"),
        "  ",
        (history["name"], "bold"),
        "  ",
        (now["job"], "dim"),
    )
    reason = with_cause(now["reason"], history["incidents"][-1]) if history["incidents"] else now["reason"]
    lines: list[RenderableType] = [title, Text(console.one_line(reason, width), style="default")]
    if (stall := now.get("stall")) is not None:
        lines.append(Text(console.one_line(summarize_stall(stall), width), style="yellow"))

    lines += [Text(console.one_line(describe_skipped(batch), width)) for batch in history["quarantined"][-3:]]
    lines += [Text(console.one_line(loss["text"], width), style="red") for loss in history["bad_losses"][-1:]]
    # Stragglers are left out here, because `_ranks` shows them.
    findings = [finding for finding in history["findings"] if finding["current"] and finding["code"] != "straggler"]
    lines += [
        Text(console.one_line(f"{finding['topic']}: {finding['text']}", width), style="yellow")
        for finding in findings[-2:]
    ]

    step = now["step"]
    total = now["total_steps"]
    advancing = is_advancing(now, history["incidents"]) and not outdated
    rate = now["steps_per_s"] if advancing else None
    watched = all(attempt["watched"] for attempt in history["attempts"][-1:])
    if not step:
        facts = ["no step yet" if watched else "steps not watched"]
    elif total:
        facts = [f"step {step:,} of {total:,}"]
    else:
        facts = [f"step {step:,}"]
    if rate:
        facts.append(format_speed(rate))
    if overdue := describe_overdue(now):
        facts.append(overdue)
    if total and rate and total > step:
        facts.append(f"ETA {console.format_duration((total - step) / rate)}")
    if now["goodput"] is not None:
        facts.append(f"{now['goodput']:.1%} of the time in training")
    # A job that stands still must not show its last throughput.
    metrics = [(name, value) for name, value in now["metrics"].items() if advancing or name != "tokens_s"]
    facts += [f"{name} {_short(value)}" for name, value in metrics[:4]]

    if total:
        filled_width = round(width * min(1.0, step / total))
        lines.append(Text.assemble(("━" * filled_width, "blue"), ("━" * (width - filled_width), "bright_black")))
    return [*lines, Text(console.one_line(" · ".join(facts), width))]


def _short(value: object) -> str:
    if not isinstance(value, int | float):
        return str(value)
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"


def _incidents(incidents: Sequence[IncidentSummary], width: int) -> list[RenderableType]:
    """Render the latest incidents, newest first, with cause and cost."""
    lines: list[RenderableType] = []
    for incident in list(incidents)[::-1][:3]:
        if incident["suspicion"]:
            style = "bold yellow"
        elif incident["open"]:
            style = "bold red"
        else:
            style = "red"
        lines.append(
            Text(console.one_line(f"◆ incident {incident['id']}: {state_cause(incident)}", width), style=style)
        )
        outcome = without_cause(
            str(incident["resolution"] or incident["decision"] or "diagnosing"), incident["headline"]
        )
        summary = " · ".join([*summarize_cost(incident), outcome])
        lines.append(Text(f"  {console.one_line(summary, width - 2)}", style="dim"))
    return [*lines, Text()] if lines else [Text("no incidents", style="dim"), Text()]


def _ranks(now: LiveUpdate, width: int, max_rows: int) -> list[RenderableType]:
    """Render a legend, and then a table of the ranks. Without their details (`now["rows"]`), render a grid instead."""
    cells = b64decode(now["ranks"]["states"])
    if not cells:
        return [Text("no rank has started yet", style="dim")]

    counts = Counter(cells)
    legend = Text(f"{len(cells):,} ranks", style="bold")
    for cell, count in sorted(counts.items(), reverse=True):
        sign, style, label = CELLS[cell]
        if now["no_progress_s"] and cell in _AT_WORK:
            label = f"stalled while {label}"
        legend.append("   ").append(f"{sign} {count:,} {label}", style=style)
    lines: list[RenderableType] = [legend]
    lines += [Text(console.one_line(f"slow: {slow['text']}", width), style="yellow") for slow in now["stragglers"][:2]]
    if now["rows"]:
        return [*lines, _table(now["rows"])]

    shown = _by_node(cells, now["ranks"]["seats"]) if len(cells) > _MAX_RANK_SYMBOLS else cells
    unhealthy_ranks = ", ".join(str(rank["rank"]) for rank in now["ranks"]["unwell"][:20])
    if unhealthy_ranks:
        lines.append(Text(console.one_line(f"unhealthy: {unhealthy_ranks}", width), style="bold red"))
    grid_lines = [shown[start : start + width] for start in range(0, len(shown), width)]
    worst_first = sorted(grid_lines, key=lambda row: -max(row)) if len(grid_lines) > max_rows else grid_lines
    for row in worst_first[:max_rows]:
        lines.append(Text.assemble(*[(CELLS[cell][0], CELLS[cell][1]) for cell in row]))
    if len(grid_lines) > max_rows:
        lines.append(Text(f"… {len(grid_lines) - max_rows} more lines, none worse", style="dim"))
    return lines


def _by_node(cells: bytes, layout: Sequence[Sequence[int]]) -> bytes:
    """Reduce rank states to the worst per node.

    `layout` has [first rank, ranks per node, nodes] groups: [[0, 8, 2], [16, 4, 1]] is two nodes of 8 and one of 4.
    """
    worst = []
    for first, count, nodes in layout:
        worst += [max(cells[start : start + count], default=0) for start in (first + count * n for n in range(nodes))]
    return bytes(worst)


def _doing(rank: PlacedRank) -> str:
    if rank["state"] != "alive":
        return "hung" if rank["hung"] else rank["state"]
    return describe_stall(rank) or (rank["phase"] if rank["watched"] else "not watched")


def _table(rows: Sequence[PlacedRank]) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim")
    for name in ("rank", "node", "phase", "step", "waits for", "waiting", "cores", "last progress"):
        table.add_column(name, justify="left" if name in {"node", "phase", "waits for"} else "right")
    for rank in rows:
        wait_share = f"{rank['wait_share']:.0%}" if rank["wait_share"] is not None else "-"
        table.add_row(
            str(rank["rank"]),
            rank["node"],
            _doing(rank),
            f"{rank['step']:,}",
            describe_wait(rank) or "-",
            wait_share,
            f"{rank['cpu']:.1f}",
            f"{console.format_duration(rank['age_s'])} ago",
            style=None if rank["state"] in {"alive", "finished"} and not rank["hung"] else "bold red",
        )
    return table
