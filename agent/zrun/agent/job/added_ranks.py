"""Takes in the ranks that the script starts itself, and reports their heartbeats and exits to the state machine.

Each announces itself with the event JOINED, gets a log and channels for its output, and stays the script's child. There
are three kinds:

- A child that runs the whole script, as Lightning starts it. It is treated like one of torchrun's ranks.
- A child that joins a process group, as from mp.spawn. It is called a *member* of that group.
- The script itself, as rank 0 of such a group. It is a member too.
"""

import signal
import time
from contextlib import suppress

from zrun.agent.attempt import Attempt
from zrun.agent.decisions import events as e
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.decisions.state import ACTIVE_STATES
from zrun.agent.job.context import Job
from zrun.agent.job.exits import describe_exit
from zrun.agent.shim.messages import RankExit
from zrun.core.diagnosis.failure import FailureKind
from zrun.core.host import procfs
from zrun.core.ipc.events import RankEvent, spawned_group_path


def admit(job: Job, attempt: Attempt, event: RankEvent) -> None:
    """Answer an event JOINED. If the attempt is ending, the process waits to be killed."""
    state = job.machine.state
    if job.shim is None:
        return
    is_attempt_ending = state.doing not in ACTIVE_STATES or state.record.is_kill_pending
    if is_attempt_ending:
        return

    rank = event["index"]
    size = event["size"]
    pid = event["pid"]
    rendezvous = event["rendezvous"]  # identifies a member's group; None for a child that runs the whole script
    is_script_itself = "path" not in event  # only a child has a new heartbeat block, which is at that path
    group = None if rendezvous is None else state.record.group_number(rendezvous, size, rank)

    job.log.info("adding a rank", attempt=attempt.paths.attempt, rank=rank, pid=pid)
    try:
        attempt.add_rank(group, rank, size, event.get("path"))
    except (OSError, ValueError) as error:
        if group is None:  # it is a full rank of the job, without which rank 0 cannot save or stop
            job.feed(e.LaunchRefused(job.failure(FailureKind.LAUNCH, str(error))))
        else:
            job.warn(f"rank {rank}, which the script has started, is not watched: {error}")
        return

    if group is not None:
        job.feed(e.MemberJoined(group, rendezvous or "", size, rank, pid, is_script_itself))
    # While this file exists, the script reports its subprocesses. `follow_commands` needs that once a group has taken
    # the script's place in the node's reports.
    if state.record.reported_group is not None:
        with suppress(OSError):  # the shim reports a full disk
            spawned_group_path(attempt.paths.spool_dir).touch()
    if not is_script_itself:
        job.shim.admit(attempt.paths.spool_dir, attempt.paths.attempt, rank, pid, runs_script=group is None)


def report_ended(job: Job, attempt: Attempt, message: RankExit) -> None:
    """Answer the shim's report of a member's exit."""
    # The script runs as rank 0, and its members' events arrive among its own.
    job.read_events(0)  # first: no exit may be seen before the events that precede it
    record = job.machine.state.record
    child = record.child(message["pid"])
    if child is None or not child.alive:
        return  # its group is forgotten, or its exit is known already
    if message["parent"] == record.worker(0).pid:
        _report_exit(job, attempt, child, message["exit_code"], message["signal"], message["at"])
    else:
        # Its parent is not the script, and may have killed it on purpose without zrun seeing that. The status could
        # then look like a fault, so only the time is reported.
        _report_exit(job, attempt, child, None, None, message["at"])


def report_reaped(job: Job, attempt: Attempt, event: RankEvent) -> None:
    """Answer an event CHILD_EXITED. A parent may reap its child before the shim can read the status."""
    child = job.machine.state.record.child(event["pid"])
    code = event["exit_code"] or 0
    # A negative code is the number of a signal, as in multiprocessing.
    if code >= 0:
        _report_exit(job, attempt, child, code, None, event["at"])
        return
    with suppress(ValueError):  # a real-time signal has no name
        _report_exit(job, attempt, child, None, signal.Signals(-code).name, event["at"])


def _report_exit(
    job: Job, attempt: Attempt, child: WorkerRecord | None, code: int | None, signal_name: str | None, at: float
) -> None:
    # Both the shim and the parent may report one exit. A recorded failure stands, but a recorded code 0 may only have
    # been assumed, so the second report can correct it.
    if child is None or child.exit_code or child.signal is not None:
        return
    read_heartbeats(job, attempt)
    attempt.logs.poll()
    job.feed(e.MemberExited(describe_exit(job, attempt, child, code, signal_name, at)))


def follow_commands(job: Job) -> None:
    """Tell the state machine if the script is still waiting for a subprocess, here called a *command*.

    A script may end its members on purpose, as with `os.system("sleep 5; pkill -f worker")`. Linux does not tell who
    sent a signal, so the state machine needs to know whether a command was running when a member was killed.
    """
    record = job.machine.state.record
    now = time.time()
    for group in list(record.groups):
        if group.commands.awaited_unix is None:
            continue  # the script has started no command that it waits for
        if not group.commands.may_run_at(now):
            continue  # the command was not seen lately, so it has ended
        rank_pids = {child.pid for child in record.living_children}
        if _has_command(group.script.pid, rank_pids, now - group.commands.awaited_unix):
            job.feed(e.CommandSeen(group.number, now))


def _has_command(parent: int, rank_pids: set[int], age_s: float) -> bool:
    """Whether the command that began `age_s` ago still runs below `parent`, outside the ranks and their children.

    The script reports a command just before it starts, when it has no pid yet. So any process that began within a
    second of that report is taken for it.
    """
    # /proc gives a process's start in clock ticks since boot, of which there are TICKS_S per second.
    first_tick = (time.clock_gettime(time.CLOCK_BOOTTIME) - age_s) * procfs.TICKS_S - 2  # ticks are rounded down
    for pid in set(procfs.children(parent)) - rank_pids:
        stat = procfs.read_stat(pid)
        if stat is None or not stat.alive:
            continue
        began_with_command = 0 <= stat.started - first_tick < procfs.TICKS_S
        if began_with_command or _has_command(pid, rank_pids, age_s):
            return True
    return False


def read_heartbeats(job: Job, attempt: Attempt) -> None:
    """Feed each group's heartbeats to the state machine, and close the monitors of groups that it has forgotten."""
    record = job.machine.state.record
    attempt.keep_groups([group.number for group in record.groups])
    for number, monitor in attempt.group_heartbeats.items():
        job.feed(e.MembersRead(number, monitor.read()))
