"""`zrun debug`: attaches the terminal to the debugger prompts of a detached job."""

import sys
import time

from zrun.cli.commands.job_command import job_command
from zrun.cli.launcher.debug_console import DebugConsole, ranks_at_prompt
from zrun.cli.output import console
from zrun.client.lookup import Target
from zrun.core.errors import UsageError
from zrun.core.states import FINAL

_POLL_S = 0.05
_POLLS_PER_STATUS = 10


@job_command
def debug(target: Target) -> int:
    """Show the prompts of the ranks of JOB that reach a breakpoint, until JOB ends. Ctrl-C detaches."""
    target.check_chosen()
    status = target.status()
    if "slurm_job" in status:  # Slurm holds the run, and no coordinator answers for it
        raise UsageError(f"{target.job} has no ranks to debug", target.resume_hint())
    if status["state"] in FINAL or not status["live"]:
        raise UsageError(f"{target.job} is not live ({status['state']})", target.resume_hint())
    prompts = DebugConsole(target.local_folder(), sys.stdout)
    if not ranks_at_prompt(status):
        console.say(f"zrun: waiting for a rank of {target.job} to reach a breakpoint")
    while status["state"] not in FINAL:
        prompts.update(status)
        for _ in range(_POLLS_PER_STATUS):
            prompts.poll(time.monotonic())
            time.sleep(_POLL_S)
        status = target.status()
    console.say(f"zrun: {target.job} {status['state']}: {status['reason']}")
    return 0
