"""Gathers the short-lived facts about a rank that has exited: last output, memory use, fatal stack and full disks."""

from pathlib import Path
from typing import Final

from zrun.agent.attempt import Attempt
from zrun.agent.decisions import events as e
from zrun.agent.decisions.rank import PostMortem, WorkerRecord
from zrun.agent.host.health import full_disks
from zrun.agent.job.context import Job
from zrun.agent.launch.torchrun import users_code
from zrun.agent.monitor.stacks import fatal_stack
from zrun.core.diagnosis.user_code import format_location
from zrun.core.strings.text import shorten_strings

_MAX_STACK_LENGTH: Final = 64 << 10
_FATAL_SIGNALS: Final = {"SIGSEGV", "SIGFPE", "SIGABRT", "SIGBUS", "SIGILL"}
"""Signals on which faulthandler dumps the stack."""


def describe_exit(
    job: Job, attempt: Attempt, worker: WorkerRecord, code: int | None, signal: str | None, at: float
) -> e.RankExited:
    """Return the state machine's event for an exit. One that zrun has caused is not searched for a cause."""
    rank = worker.rank
    last_lines = attempt.logs.last_lines(rank)
    if not worker.booted and not last_lines:
        last_lines = job.read_log_tail(attempt.paths.torchrun_log)

    ended_by_zrun = worker.signalled_unix is not None
    oom = not ended_by_zrun and attempt.oom_watch.explains_exit(rank, code, signal, at)
    disks_without_room = [] if ended_by_zrun or code == 0 else full_disks(attempt.output_dirs)

    dumped = signal in _FATAL_SIGNALS and not ended_by_zrun
    stack = fatal_stack(attempt.paths.spool_dir / f"rank-{rank}.stacks") if dumped else ""
    place = users_code(job.spec).in_stack(stack) if stack else None
    location = format_location(place, Path(job.spec.workdir)) if place is not None else None
    stack = job.redactor.text(shorten_strings(stack, _MAX_STACK_LENGTH))

    zrun_memory = None if ended_by_zrun or code == 0 else job.memory.held_lately()
    shortages = attempt.growth_monitor.shortages(rank)
    after = PostMortem(
        *attempt.oom_watch.peak_and_limit(rank), tuple(disks_without_room), stack, location, zrun_memory, shortages
    )
    return e.RankExited(
        rank, worker.pid, exit_code=code, signal=signal, unix=at, last_lines=last_lines, oom=oom, post_mortem=after
    )
