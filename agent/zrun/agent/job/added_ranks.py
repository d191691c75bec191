"""Takes in the ranks that the script starts itself, and follows those of its process groups.

Each is announced by the event JOINED, gets a log and channels for its output, and stays the script's child. Lightning's
ranks run the whole script, so the shim watches them like any other. The others are members of a SpawnedGroup.
"""

import signal
import time
from contextlib import suppress

from zrun.agent.attempt import Attempt
from zrun.agent.decisions import events as e
from zrun.agent.decisions.finish import ACTIVE_STATES
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.job.context import Job
from zrun.agent.job.exits import describe_exit
from zrun.agent.shim.child_watch import split_status
from zrun.core.diagnosis.failure import FailureKind
from zrun.core.host import procfs
from zrun.core.ipc.events import RankEvent, spawned_group_path


def admit(job: Job, attempt: Attempt, event: RankEvent) -> None:
    """Answer an event JOINED. If the attempt is ending, the process waits to be killed."""
    state = job.machine.state
    if job.shim is None or state.doing not in ACTIVE_STATES or state.record.killing:
        return
    rank = event["index"]
    runs_script = "name" not in event
    job.log.info("adding a rank", attempt=attempt.paths.attempt, rank=rank, pid=event["pid"])
    try:
        if runs_script:
            attempt.add_rank(rank, event["size"])
        else:
            _add_member(job, attempt, event)
    except (OSError, ValueError) as error:
        if runs_script:
            job.feed(e.LaunchRefused(job.failure(FailureKind.LAUNCH, str(error))))
        else:
            job.warn(f"rank {rank}, which the script has started, is not watched: {error}")
        return
    if runs_script or "path" in event:  # otherwise it is the script itself
        job.shim.admit(attempt.paths.spool_dir, attempt.paths.attempt, rank, event["pid"], runs_script=runs_script)


def _add_member(job: Job, attempt: Attempt, event: RankEvent) -> None:
    rank = event["index"]
    size = event["size"]
    record = job.machine.state.record
    number = record.group_number(event["name"], size, rank)
    attempt.add_member(number, rank, size, event.get("path"))
    job.feed(e.MemberJoined(number, event["name"], size, rank, event["pid"], is_script="path" not in event))
    if record.spawned is not None:
        spawned_group_path(attempt.paths.spool_dir).touch()


def find_ended(job: Job) -> dict[int, int | None]:
    """Return the pids of the members that have just exited, each with its wait status if that is known.

    The status is taken only for the script's own children, because zrun may not see the signals of another parent.
    """
    ended: dict[int, int | None] = {}
    for group in job.machine.state.record.groups:
        for child in group.children:
            if not child.alive:
                continue
            stat = procfs.read_stat(child.pid)
            if stat is None:
                ended[child.pid] = None
            elif not stat.alive:
                ended[child.pid] = stat.exit_status if stat.ppid == group.script.pid else None
    return ended


def report_ended(job: Job, attempt: Attempt, ended: dict[int, int | None]) -> None:
    for pid, status in ended.items():
        code, name = (None, None) if status is None else split_status(status)
        _report_exit(job, attempt, job.machine.state.record.child(pid), code, name, time.time())


def report_reaped(job: Job, attempt: Attempt, event: RankEvent) -> None:
    """Answer an event CHILD_EXITED."""
    child = job.machine.state.record.child(event["pid"])
    code = event["exit_code"] or 0
    if code >= 0:
        _report_exit(job, attempt, child, code, None, event["at"])
        return
    with suppress(ValueError):  # a real-time signal has no name
        _report_exit(job, attempt, child, None, signal.Signals(-code).name, event["at"])


def _report_exit(
    job: Job, attempt: Attempt, child: WorkerRecord | None, code: int | None, name: str | None, at: float
) -> None:
    if child is None or child.exit_code is not None or child.signal is not None:
        return
    read_heartbeats(job, attempt)
    attempt.logs.poll()
    job.feed(e.MemberExited(describe_exit(job, attempt, child, code, name, at)))


def read_heartbeats(job: Job, attempt: Attempt) -> None:
    record = job.machine.state.record
    attempt.keep_groups([group.number for group in record.groups])
    for number, monitor in attempt.group_heartbeats.items():
        job.feed(e.MembersRead(number, monitor.read()))
