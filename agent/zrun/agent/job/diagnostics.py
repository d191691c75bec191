"""Takes the stacks and profiles of a job's ranks on this node, at a user's request or as evidence of a fault."""

from collections.abc import Callable
from pathlib import Path

import msgspec

from zrun.agent.decisions import events as e
from zrun.agent.job.context import Job
from zrun.agent.launch import torchrun
from zrun.agent.monitor import stacks as monitor_stacks
from zrun.agent.monitor.stack_activity import saving_ranks
from zrun.core.hooks.patches import is_disabled
from zrun.core.hooks.table import FEATURES
from zrun.wire.profile import Profile, ProfileRequest


async def dump_stacks(job: Job, into: str) -> None:
    """Dump the stacks of all live ranks into a subdirectory of the run, at a user's request."""
    if job.attempt is None:
        return
    targets = job.attempt.prepare_dump_targets(job.machine.state.record.living_ranks)
    try:
        with job.storage.staged(job.storage.folder.root / into) as staging:
            await monitor_stacks.take_stacks(targets, staging, job.node, job.redactor)
    except OSError as error:
        job.log.warning("cannot write stacks", error=str(error))


async def record_profile(job: Job, request: ProfileRequest, into: str, send: Callable[[Profile], None]) -> None:
    """Have a rank record a profile into a subdirectory of the run, and send each state of the request."""
    attempt = job.attempt
    profile = Profile(request.name, request.rank, job.node, "asked")

    def is_alive() -> bool:
        living = (worker.rank for worker in job.machine.state.record.living_ranks)
        return job.attempt is attempt and request.rank in living

    if attempt is None or not is_alive():
        outcome = msgspec.structs.replace(profile, state="failed", why="the rank is not running")
    elif is_disabled(FEATURES["profiling"], job.spec.disable_hooks):
        outcome = msgspec.structs.replace(profile, state="refused", why="disable_hooks has turned `profiling` off")
    else:
        folder = job.storage.folder.root / into
        outcome = await attempt.profiles.take(profile, request.steps, folder, is_alive, send)
    send(msgspec.structs.replace(outcome, why=job.redactor.text(outcome.why)))


async def collect_evidence(job: Job, incident: int) -> None:
    """Write an incident's diagnostics. Incident 0 stands for processes that linger after their script's end."""
    attempt = job.attempt
    state = job.machine.state
    into = job.storage.folder.incident(incident) if incident else job.paths.attempt_dir / "lingering"
    stacks = monitor_stacks.TakenStacks()
    # This is read before the stacks are taken, because writing a dump would make an idle rank look busy.
    working = attempt.reported_heartbeats.working_ranks() if attempt is not None else frozenset()
    try:
        if attempt is not None:
            stacks = await attempt.collect_diagnostics(state.record.ranks.values(), into, job.node)
    except OSError as error:
        job.log.warning("cannot write diagnostics", incident=incident, error=str(error))

    user_code = torchrun.users_code(job.spec)
    rank_lines = monitor_stacks.user_lines(stacks, user_code, Path(job.spec.workdir))
    loader_lines = monitor_stacks.loader_lines(stacks, user_code, Path(job.spec.workdir))
    calls = monitor_stacks.library_calls(stacks, user_code)
    # `stacks.own` has the stacks of the ranks themselves, as opposed to those of their loader workers.
    job.feed(e.CollectEnded(incident, rank_lines, saving_ranks(stacks.own), loader_lines, calls, working))
