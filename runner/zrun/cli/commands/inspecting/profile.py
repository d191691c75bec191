"""`zrun profile`: has a running rank record a few steps, and prints the operators that took longest."""

import time
from collections.abc import Iterator, Sequence
from typing import Final

import click
import msgspec

from zrun.cli.commands.job_command import job_command
from zrun.cli.output import console
from zrun.client.http import Client
from zrun.client.lookup import Target
from zrun.core.errors import UnreachableError, ZrunError
from zrun.core.ipc.profiles import MAX_STEPS
from zrun.core.states import FINAL
from zrun.wire.profile import PENDING, Operator, Profile

_POLL_S: Final = 0.2
_FIRST_REPLY_S: Final = 20.0
_NEXT_REPLY_S: Final = 1000.0
"""The longest wait for a request's next state once the agent has replied. A live agent gives up sooner, and says so."""
_QUIET_S: Final = 3.0
"""A shorter wait is not announced."""
_WAITS_FOR: Final = {"asked": "its agent", "waiting": "the end of a step", "recording": "the recording"}
"""The states of a pending request, in order, each with what the rank waits for in it."""


@job_command
@click.option("--rank", type=click.IntRange(min=0), default=0, show_default=True, metavar="R", help="The rank.")
@click.option(
    "--steps", type=click.IntRange(1, MAX_STEPS), default=3, show_default=True, metavar="N", help="Steps to record."
)
def profile(target: Target, rank: int, steps: int, as_json: bool) -> int:
    """Record a few steps of JOB with torch.profiler, print the top operators, and store a trace for Perfetto.

    A job on GPUs may stay slower afterwards, until it restarts.
    """
    target.check_chosen()
    if (job_state := target.read_verdict()["state"]) in FINAL:
        raise UnreachableError(f"{target.job} has finished ({job_state})", "only a running job can be profiled")
    with target.live_client() as client:
        request = client.send_command(target.job, "profile", {"rank": rank, "steps": steps})
        recording = _wait(client, target, msgspec.convert(request, Profile))

    if recording.state != "done":
        verb = "refused to record" if recording.state == "refused" else "could not record"
        why = console.escape_control_characters(recording.why)
        raise ZrunError(f"rank {rank} {verb} a profile: {why}", f"see `zrun status {target.job}`")
    if as_json:
        console.put_json(msgspec.to_builtins(recording))
    else:
        for line in describe_profile(recording, target.job):
            console.put(console.escape_control_characters(line))
    return 0


def _wait(client: Client, target: Target, profile: Profile) -> Profile:
    """Poll until the request has ended. Raises ZrunError if its agent cannot answer any more."""
    state_began_at = time.monotonic()
    announced_state = ""
    while profile.state in PENDING:
        time.sleep(_POLL_S)
        previous_state = profile.state
        try:
            profile = msgspec.convert(client.read(target.job, "profile", name=profile.name), Profile)
        except UnreachableError as error:
            problem = f"the coordinator of {target.job} stopped answering before the profile was complete"
            raise UnreachableError(problem, f"the job may have ended; see `zrun status {target.job}`") from error

        if profile.state != previous_state:
            state_began_at = time.monotonic()
        waited_s = time.monotonic() - state_began_at
        if waited_s > (_FIRST_REPLY_S if profile.state == "asked" else _NEXT_REPLY_S):
            raise ZrunError(f"the agent on {profile.node} did not answer", "it may have restarted; try again")
        if waited_s > _QUIET_S and announced_state != profile.state:
            announced_state = profile.state
            console.say(f"zrun: rank {profile.rank}: waiting for {_WAITS_FOR[profile.state]}")
    return profile


def describe_profile(profile: Profile, job: str) -> Iterator[str]:
    steps = f"{profile.steps} step{'' if profile.steps == 1 else 's'}"
    yield f"rank {profile.rank} on {profile.node}: {steps} in {profile.seconds:.3g} s"
    if profile.why:
        yield f"incomplete: {profile.why}"
    yield from _table("GPU kernel", profile.kernels, profile.seconds)
    yield from _table("CPU operator", profile.operators, profile.seconds)
    yield ""
    yield f"trace: {profile.trace}"
    yield "open it in https://ui.perfetto.dev"
    if profile.kernels:
        yield f"the job may stay slower until `zrun restart {job}`, because torch can leave CUDA's profiler attached"


def _table(title: str, operators: Sequence[Operator], total_s: float) -> Iterator[str]:
    if operators:
        yield ""
        yield f"{'own time':>11} {'share':>6} {'calls':>7}  {title}"
    for entry in operators:
        yield f"{1000 * entry.seconds:8.1f} ms {entry.seconds / (total_s or 1):6.1%} {entry.calls:7}  {entry.name[:90]}"
