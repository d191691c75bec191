"""Says which job a command without JOB has chosen, if the user could have meant another, and what a bundle lacks."""

from contextlib import suppress
from typing import Final

from zrun.cli.output import console
from zrun.client import unlisted_runs
from zrun.client.lookup import Target, connect, is_supervised
from zrun.client.stored import read_state
from zrun.client.unpacked_bundle import describe_omissions
from zrun.core import env
from zrun.core.errors import ZrunError
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.core.strings.formatting import format_list

_SEARCHED_RUNS: Final = 100
"""Only the newest runs are looked at, because each takes a few requests to its storage."""
_MOST_NAMED: Final = 3


def announce_choice(job: str | None, target: Target, coordinator: str | None = None) -> None:
    """Call with a command's arguments and the target that they have selected, before the command acts."""
    if omissions := describe_omissions(target.folder):
        console.say(f"zrun: {omissions}")
    if job is not None:
        return
    address = coordinator or env.get(env.COORDINATOR)
    with suppress(ZrunError, OSError):  # the command does not depend on the other jobs
        live_jobs = _list_on_coordinator(address) if address else _list_local()
        others = [other for other in live_jobs if other != target.job]
        if len(live_jobs) > 1:
            console.say(
                f"zrun: chose your newest job, {target.job}; other live jobs: {format_list(others, _MOST_NAMED)}"
            )


def _list_on_coordinator(address: str) -> list[str]:
    with connect(address) as client:
        return [str(listed["job"]) for listed in client.jobs(state=",".join(sorted(set(JobState) - FINAL)))]


def _list_local() -> list[str]:
    """Return the jobs that have a supervisor. A command and the launch below it count as one job, the launch."""
    registered, unlisted = unlisted_runs.list_runs()
    entries = (registered or unlisted)[:_SEARCHED_RUNS]
    live = [entry for entry in entries if _is_live(RunFolder(entry.folder))]
    commands = {entry.host for entry in live}
    return [entry.job for entry in live if entry.job not in commands]


def _is_live(folder: RunFolder) -> bool:
    return is_supervised(folder) and read_state(folder) not in FINAL
