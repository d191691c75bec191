"""`zrun debug`: attaches the terminal to the debugger prompts of a detached job."""

import sys
import time

import click

from zrun.cli.launcher.debug_console import DebugConsole, ranks_at_prompt
from zrun.cli.options import coordinator_option, job_argument
from zrun.cli.output import console
from zrun.client.lookup import find
from zrun.core.errors import UsageError
from zrun.core.states import FINAL

_POLL_S = 0.05
_POLLS_PER_STATUS = 10


@click.command()
@job_argument
@coordinator_option
def debug(job: str | None, coordinator: str | None) -> int:
    """Show the prompts of the ranks of JOB that reach a breakpoint, until JOB ends. Ctrl-C detaches."""
    target = find(job, coordinator)
    status = target.status()
    if status["state"] in FINAL or not status["live"]:
        raise UsageError(f"{target.job} is not live ({status['state']})", target.resume_hint())
    if target.folder is None:
        raise UsageError(f"the run directory of {target.job} is not on this machine", "run this on one of its nodes")
    if not ranks_at_prompt(status):
        console.say(f"zrun: waiting for a rank of {target.job} to reach a breakpoint")
    prompts = DebugConsole(target.folder, sys.stdout)
    while status["state"] not in FINAL:
        prompts.update(status)
        for _ in range(_POLLS_PER_STATUS):
            prompts.poll(time.monotonic())
            time.sleep(_POLL_S)
        status = target.status()
    console.say(f"zrun: {target.job} {status['state']}: {status['reason']}")
    return 0
