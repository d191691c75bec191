"""Draws the README's chart: the time to the next step, with a panel for each fault and one scale for all."""

from typing import Final

from benchmarks.recovery.launchers import LAUNCHERS
from benchmarks.recovery.results import FAULTS, JOBS, Results, launchers_of

TITLE: Final = "Seconds from a fault to the next step"
PEERS_NOTE: Final = "torchft continues without the failed rank. NVRx's in-process restart is left out."
PANELS: Final = (("trainer", "kill"), *(("loop", fault) for fault in JOBS["loop"]))
JOB_TITLES: Final = {"trainer": "unedited Trainer", "loop": "DDP loop"}
COLUMNS: Final = 3
MARGIN: Final = 16
HEADER: Final = 62
ROW: Final = 19
LABEL_WIDTH: Final = 66
BAR_WIDTH: Final = 156
PANEL_WIDTH: Final = 272
PANEL_HEIGHT: Final = ROW * (len(LAUNCHERS) + 2)
# The chart has its own background, because a page's theme can differ from the one that the browser reports.
STYLE: Final = """
text { font: 13px system-ui, sans-serif; fill: #1f2328 }
.title { font-size: 16px } .title, .panel { font-weight: 600 }
.page { fill: #ffffff } .peer { fill: #818b98 } .zrun { fill: #0969da }
@media (prefers-color-scheme: dark) { text { fill: #e6edf3 } .page { fill: #0d1117 } .zrun { fill: #4493f8 } }
"""


def draw_panel(results: Results, job: str, fault: str, longest_s: float) -> list[str]:
    shapes = [f'<text class="panel">{FAULTS[fault]}, {JOB_TITLES[job]}</text>']
    for row, name in enumerate(launchers_of(job), 1):
        seconds = results.next_step_s(job, name, fault)
        width = BAR_WIDTH * (seconds or 0) / longest_s
        label = "no recovery" if seconds is None else f"{seconds:.1f}"
        style = "zrun" if name == "zrun" else "peer"
        y = row * ROW
        shapes += [
            f'<text y="{y}">{LAUNCHERS[name].title}</text>',
            f'<rect class="{style}" x="{LABEL_WIDTH}" y="{y - 11}" width="{width:.1f}" height="13"/>',
            f'<text x="{LABEL_WIDTH + width + 4:.1f}" y="{y}">{label}</text>',
        ]
    return shapes


def draw(results: Results) -> str:
    longest_s = max(results.next_step_s(job, name, fault) or 0 for job, fault in PANELS for name in launchers_of(job))
    width = 2 * MARGIN + COLUMNS * PANEL_WIDTH
    height = HEADER + len(PANELS) // COLUMNS * PANEL_HEIGHT + ROW + MARGIN
    method = (
        f"Medians of {results.settings.trials} faults, on CPUs. Hangs have a limit of {results.settings.limit_s:g} s. "
        "The next step may be a repeated one."
    )
    shapes = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" viewBox="0 0 {width} {height}" role="img">',
        f"<title>{TITLE}</title>",
        f"<style>{STYLE}</style>",
        '<rect class="page" width="100%" height="100%" rx="6"/>',
        f'<text class="title" x="{MARGIN}" y="28">{TITLE}</text>',
        f'<text x="{MARGIN}" y="{height - ROW - MARGIN}">{method}</text>',
        f'<text x="{MARGIN}" y="{height - MARGIN}">{PEERS_NOTE}</text>',
    ]
    for index, (job, fault) in enumerate(PANELS):
        row, column = divmod(index, COLUMNS)
        shapes.append(f'<g transform="translate({MARGIN + column * PANEL_WIDTH} {HEADER + row * PANEL_HEIGHT})">')
        shapes += [*draw_panel(results, job, fault, longest_s), "</g>"]
    return "\n".join([*shapes, "</svg>\n"])
