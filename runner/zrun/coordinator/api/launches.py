"""Shows the launches of a command at the address of the command's coordinator, so that one dashboard has them all.

If a job's command is a shell script, each torchrun in it is a *launch*: a job of its own, served by the same process.
The gateway asks here which of them a request is meant for.
"""

from typing import Final
from urllib.parse import parse_qs

from starlette.types import Scope

_JOBS: Final = "/api/jobs"


def choose_launch(scope: Scope, launches: list[str]) -> str | None:
    """Return the launch that should answer a request, or None for the command's own job. The newest is the last.

    A launch answers the requests that name it, and the newest also answers for the list of jobs.
    """
    if not launches or scope["type"] != "http":
        return None
    if scope["path"] == _JOBS:
        return launches[-1]
    requested_jobs = parse_qs(scope["query_string"].decode("latin-1")).get("job", [])
    if scope["path"].startswith(f"{_JOBS}/"):
        requested_jobs = [scope["path"].split("/")[3]]
    return next((job for job in reversed(launches) if job in requested_jobs), None)
