"""Requeues a Slurm job that has lost its first node, which ran the batch script and the coordinator.

A job that can replace a node has `--no-kill`. Slurm then only removes a failed node from the job, even the first one,
and the other nodes would idle until the time limit. So each of them watches, beside its agent.
"""

import socket
import threading
import time
from typing import Final
from urllib.parse import urlsplit

from zrun.client.lookup import read_address
from zrun.client.slurm_commands import describe, run
from zrun.core.run_dir import RunFolder
from zrun.launch.supervisor import slurm_job

POLL_S: Final = 10.0
CONNECT_S: Final = 5.0


def watch(folder: RunFolder, job: slurm_job.SlurmJob) -> None:
    """Start a thread that asks Slurm whenever the coordinator does not answer."""
    threading.Thread(target=_watch, args=(folder, job), name="batch-host-watch", daemon=True).start()


def _watch(folder: RunFolder, job: slurm_job.SlurmJob) -> None:
    pause_s = max(POLL_S, slurm_job.node_count())  # all nodes together ask slurmctld at most once a second
    while True:
        time.sleep(pause_s)
        if not _coordinator_listens(folder):
            requeue_if_lost(job)


def _coordinator_listens(folder: RunFolder) -> bool:
    address = urlsplit(read_address(folder) or "")
    if not address.hostname or not address.port:
        return False
    try:
        socket.create_connection((address.hostname, address.port), CONNECT_S).close()
    except OSError:
        return False
    return True


def requeue_if_lost(job: slurm_job.SlurmJob) -> None:
    """Only Slurm's word counts: the job still runs, and its nodes no longer include the batch host."""
    facts = describe(job.id)
    is_running = facts.get("JobState") == "RUNNING" and facts.get("Restarts") == str(job.restarts)
    if not is_running or not facts.get("BatchHost") or not facts.get("NodeList"):
        return

    nodes = run("scontrol", "show", "hostnames", facts["NodeList"]).stdout.split()
    if nodes and facts["BatchHost"] not in nodes:
        run("scontrol", "requeue", job.name_in(facts))  # if another node was faster, Slurm refuses this
