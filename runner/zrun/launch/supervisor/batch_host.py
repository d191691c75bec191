"""Requeues a Slurm job that has lost its *batch host*: the first node, which ran the batch script and the coordinator.

With `--no-kill`, Slurm only removes a failed node from the job, even the first one, and the other nodes would idle
until the time limit. So each of them watches for that loss, and so does a user's command that follows the job.

The requeue takes the nodes' memory, so it waits until their agents have written the newest snapshot to disk.
"""

import socket
import threading
import time
from typing import Final
from urllib.parse import urlsplit

from zrun.client.lookup import read_address
from zrun.client.slurm_commands import describe, run
from zrun.core import env
from zrun.core.run_dir import RunFolder
from zrun.formats import requeue_hold
from zrun.launch.supervisor import slurm_job

POLL_S: Final = 10.0
CONNECT_S: Final = 5.0


def watch(folder: RunFolder, job: slurm_job.SlurmJob) -> None:
    """Start a thread that asks Slurm whenever the coordinator does not answer."""
    threading.Thread(target=_watch, args=(folder, job), name="batch-host-watch", daemon=True).start()


def _watch(folder: RunFolder, job: slurm_job.SlurmJob) -> None:
    # All nodes together ask slurmctld at most once a second. Each of srun's tasks may be a node.
    pause_s = max(POLL_S, slurm_job.node_count(), int(env.get("SLURM_STEP_NUM_TASKS") or 1))
    while True:
        time.sleep(pause_s)
        _look(folder, job)


def look_now(folder: RunFolder, job: slurm_job.SlurmJob) -> None:
    """Check at once after a SIGTERM, which may mean that Slurm has killed the batch script.

    The thread is no daemon, so the process does not exit before the check is done.
    """
    threading.Thread(target=lambda: _look(folder, job, was_signalled=True), name="batch-host-look").start()


def _look(folder: RunFolder, job: slurm_job.SlurmJob, *, was_signalled: bool = False) -> None:
    if not _coordinator_listens(folder):
        requeue_if_lost(job, folder, was_signalled=was_signalled)


def _coordinator_listens(folder: RunFolder) -> bool:
    address = urlsplit(read_address(folder) or "")
    if not address.hostname or not address.port:
        return False
    try:
        socket.create_connection((address.hostname, address.port), CONNECT_S).close()
    except OSError:
        return False
    return True


def requeue_if_lost(job: slurm_job.SlurmJob, folder: RunFolder, *, was_signalled: bool = False) -> None:
    """Requeue the job if Slurm says that nobody has ended it, and that its nodes no longer include the batch host."""
    facts = describe(job.id)  # the fields of `scontrol show job`
    is_unfinished = facts.get("JobState") == "RUNNING" or (was_signalled and _was_killed_with_a_node(facts))
    is_same_allocation = facts.get("Restarts") == str(job.requeue_count)  # Slurm counts each requeue
    if not (is_unfinished and is_same_allocation):
        return  # someone has cancelled or requeued it already, or Slurm has not answered
    if not facts.get("BatchHost") or not facts.get("NodeList"):
        return  # a loss cannot be proven

    nodes = run("scontrol", "show", "hostnames", facts["NodeList"]).stdout.split()
    if not nodes or facts["BatchHost"] in nodes:
        return
    # After a signal the allocation ends, so this is the last chance. Otherwise the requeue can wait for a later check.
    if was_signalled or not _must_wait(folder, nodes):
        run("scontrol", "requeue", job.name_in(facts))  # if another node was faster, Slurm refuses this


def _must_wait(folder: RunFolder, nodes: list[str]) -> bool:
    """Return whether any node holds the requeue back, because it has yet to write its snapshot to disk.

    Each such node is told that the requeue waits for it. It may not have noticed the loss: if the batch host ran no
    ranks, the training is still going on.
    """
    try:
        holders = [node for node in nodes if requeue_hold.announce_requeue(folder, node)]
    except OSError:
        return True  # the next allocation could not use the run directory either
    return bool(holders)


def _was_killed_with_a_node(facts: dict[str, str]) -> bool:
    """Return whether the job is ending only because Slurm has killed its batch script along with a node.

    Slurm 22.05 does that if the batch host is set down while it still answers. The job has then shrunk, which gives
    it a `ResizeTime`, and its script has died of SIGKILL, which is the exit code "0:9".

    This holds only right at the SIGTERM. `KillWait` seconds later, a cancelled job's script gets SIGKILL too.
    """
    return facts.get("JobState") == "COMPLETING" and "ResizeTime" in facts and facts.get("ExitCode") == "0:9"
