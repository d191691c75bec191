"""`zrun top`: a terminal dashboard that refreshes twice a second until the job finishes."""

import sys
import time
from typing import Any, Final

from zrun.cli.commands.inspecting.status import describe_status
from zrun.cli.commands.job_command import job_command
from zrun.cli.output import console as output_console
from zrun.client.lookup import Target
from zrun.coordinator.api.responses import DashboardState
from zrun.core.errors import UnreachableError
from zrun.core.states import FINAL
from zrun.decisions.views.decoding import decode, decode_status

EVERY_S: Final = 0.5
PATIENCE_S: Final = 30.0
"""How long to wait for the supervisor to restart an unreachable coordinator."""


@job_command
def top(target: Target, as_json: bool) -> int:
    """Monitor the progress, incidents and ranks of JOB. Ctrl-C exits without stopping the job.

    If stdout is not a terminal, prints one screen and exits.
    """
    status_json = target.status_json()
    # A job that has finished, or that waits for Slurm, has no coordinator to serve the live screen.
    if target.has_final_state() or "slurm_job" in status_json:
        if as_json:
            output_console.put_json(status_json)
        else:
            output_console.put("\n".join(describe_status(decode_status(status_json))))
        return 0
    if as_json:
        output_console.put_json(_fetch_page(target))
        return 0
    return _follow(target)


def _fetch_page(target: Target) -> dict[str, Any]:
    with target.client() as client:
        view: dict[str, Any] = client.read(target.job, "page")
    return view


def _fetch_view(target: Target) -> DashboardState:
    return decode(DashboardState, _fetch_page(target))


def _follow(target: Target) -> int:
    from rich.console import Console
    from rich.live import Live

    from zrun.cli.output.top import render_screen

    console = Console(no_color=not output_console.supports_colour(sys.stdout), highlight=False)
    view = _fetch_view(target)
    updated_at = time.monotonic()
    if not sys.stdout.isatty():
        # A pipe has no height, so allow 200 lines.
        console.print(render_screen(view, console.width, 200))
        return 0

    with Live(console=console, screen=True, auto_refresh=False) as live:
        while view["now"]["state"] not in FINAL:
            silent_s = time.monotonic() - updated_at
            live.update(render_screen(view, console.width, console.height, silent_s=silent_s), refresh=True)
            time.sleep(EVERY_S)
            try:
                view = _fetch_view(target)
                updated_at = time.monotonic()
            except UnreachableError:
                if target.has_final_state():  # the coordinator has exited with its job
                    break
                if silent_s > PATIENCE_S:
                    raise
    output_console.put("\n".join(describe_status(target.status())))
    return 0
