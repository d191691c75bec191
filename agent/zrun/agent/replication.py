"""Replicates in-memory snapshots between the nodes of an attempt: serves the local ones and mirrors a neighbor's."""

import time
from collections.abc import Collection
from functools import partial
from pathlib import Path

from zrun.agent.decisions.memory_budget import Use
from zrun.agent.decisions.state import NodeState
from zrun.agent.job.runner import JobRunner
from zrun.agent.net.snapshot_mirror import Mirror, find_source
from zrun.agent.net.snapshot_server import SnapshotServer
from zrun.core.ipc.peer_snapshots import key_for
from zrun.core.storage.path import parse_location
from zrun.wire.report import Doing


class SnapshotReplicator:
    """Keeps an agent's snapshot server and mirrors in step with its jobs."""

    def __init__(self, port: SnapshotServer) -> None:
        self._port = port
        self._mirrors: dict[str, Mirror] = {}

    def poll(self, jobs: Collection[JobRunner]) -> None:
        """Update what is served and mirrored. Called on every iteration of the agent's loop."""
        folders: dict[str, str] = {}
        checkpoints: dict[str, Path] = {}
        for job in jobs:
            state, shim = job.machine.state, job.shim
            plan = state.record.plan
            # An idle node goes on serving, because another one may write the job's last snapshot to disk.
            if plan is None or plan.nnodes < 2 or shim is None:
                continue
            folders[key_for(plan.key)] = f"/proc/{shim.pid}/fd"
            place = parse_location(job.written_spec.checkpoint.dir, root := job.storage.folder.root)
            if plan.node_rank == 0 and isinstance(place, Path) and place.is_relative_to(root):
                checkpoints[key_for(plan.key)] = place
            source = find_source(plan, len(state.record.workers))
            if state.doing is Doing.RUNNING and source is not None and job.spec.checkpoint.memory_every != "off":
                limit = partial(job.memory.limit, Use.MIRRORS)
                mirror = self._mirrors.setdefault(state.job, Mirror(limit, partial(_warn, state)))
                mirror.poll(source, shim, state.record.workers.keys(), time.monotonic())
        self._port.serve(folders, checkpoints)
        for gone in self._mirrors.keys() - {job.machine.state.job for job in jobs}:
            self._mirrors.pop(gone).close()

    def close(self) -> None:
        for mirror in self._mirrors.values():
            mirror.close()
        self._port.close()


def _warn(state: NodeState, text: str) -> None:
    """Add a warning to whichever attempt is current at the time of the call."""
    state.record.warn(text)
