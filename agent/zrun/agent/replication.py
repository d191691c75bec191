"""Replicates in-memory snapshots between the nodes of an attempt: serves the local ones and mirrors a neighbor's.

A *mirror* is this node's copy of the snapshots of another node, its *source*. It lets the job resume from memory after
the source is lost. Snapshots and mirrors are files in memory that the shim holds open, and are reached through its
/proc/PID/fd.
"""

import time
from collections.abc import Collection
from functools import partial
from pathlib import Path

from zrun.agent.decisions.memory_budget import Use
from zrun.agent.decisions.snapshots import is_persisting
from zrun.agent.decisions.state import NodeState
from zrun.agent.job.runner import JobRunner
from zrun.agent.net.snapshot_mirror import Mirror, MirrorSource, find_sources
from zrun.agent.net.snapshot_server import SnapshotServer
from zrun.agent.reporting import newest_snapshot
from zrun.agent.shim.client import ShimClient
from zrun.core import env
from zrun.core.ipc.peer_snapshots import key_for
from zrun.core.storage.path import parse_location
from zrun.wire.order import LaunchPlan
from zrun.wire.report import Doing


class SnapshotReplicator:
    """Keeps an agent's snapshot server and mirrors in step with its jobs."""

    def __init__(self, server: SnapshotServer) -> None:
        self._server = server
        self._mirrors: dict[str, JobMirrors] = {}

    def poll(self, jobs: Collection[JobRunner]) -> None:
        """Update what is served and mirrored. Called on every iteration of the agent's loop."""
        # What the server offers, by each attempt's secret key: the snapshots, the first node's checkpoints for nodes
        # that lack its run directory, and the status of a process that is writing a snapshot to disk.
        folders: dict[str, str] = {}
        checkpoints: dict[str, Path] = {}
        writers: dict[str, Path] = {}
        for job in jobs:
            state = job.machine.state
            shim = job.shim
            plan = state.record.plan
            # These two fields go into the job's report. They are set again below if the job is being mirrored.
            job.missing_mirror = ""
            job.mirrored_step = 0
            # An idle node goes on serving, because another one may write the job's last snapshot to disk.
            if plan is None or plan.nnodes < 2 or shim is None:
                continue

            folders[key_for(plan.key)] = f"/proc/{shim.pid}/fd"
            if is_persisting(state):
                writers[key_for(plan.key)] = job.snapshot_writer.status_file
            root = job.storage.folder.root
            checkpoint_dir = parse_location(job.submitted_spec.checkpoint.dir, root)
            if plan.node_rank == 0 and isinstance(checkpoint_dir, Path) and checkpoint_dir.is_relative_to(root):
                checkpoints[key_for(plan.key)] = checkpoint_dir
            if state.doing is Doing.RUNNING and job.spec.checkpoint.memory_every != "off":
                job.missing_mirror = self._mirrors.setdefault(state.job, JobMirrors()).poll(job, plan, shim)

        self._server.serve(folders, checkpoints, writers)
        for name in self._mirrors.keys() - {job.machine.state.job for job in jobs}:
            self._mirrors.pop(name).close()

    def close(self) -> None:
        for mirrors in self._mirrors.values():
            mirrors.close()
        self._server.close()


class JobMirrors:
    """The mirrors that this node holds for one job: one for each of the attempt's sources, and so usually one.

    A `Mirror` is kept from one attempt to the next, so that a copy under way ends before it begins another.
    """

    def __init__(self) -> None:
        self._mirrors: list[Mirror] = []
        self._sources: list[MirrorSource] = []
        self._layout: tuple[LaunchPlan, int] | None = None
        """The plan and the number of local ranks for which `_sources` was computed."""

    def poll(self, job: JobRunner, plan: LaunchPlan, shim: ShimClient) -> str:
        """Mirror the sources, pace the local ranks and set `job.mirrored_step`.

        Return why a mirror is missing, or "".
        """
        self._update_sources(job, plan)
        state = job.machine.state
        snapshot = newest_snapshot(state.record.workers.values())
        if not all(source.port for source in self._sources):
            # As long as the job has taken no snapshot, there is nothing to miss.
            return f"the neighbour of node {state.node} serves no snapshots" if snapshot else ""

        now = time.monotonic()
        # A mirror frees the snapshots of all ranks but these: this node's own, and those of its sources.
        kept_ranks = set(state.record.workers).union(*(source.ranks for source in self._sources))
        mirrored_step = snapshot.step if snapshot else 0  # a node without a source must not lower the job's minimum
        heartbeats = (worker.heartbeat for worker in state.record.workers.values())
        kept_step = min((heartbeat.kept_step for heartbeat in heartbeats if heartbeat is not None), default=0)
        wait_s = 0.0
        why_missing = ""
        # An earlier attempt may have had more sources, whose mirrors are now left over.
        for source, mirror in zip(self._sources, self._mirrors, strict=False):
            mirror.poll(source, shim, kept_ranks, now)
            # The node is short of memory, and is giving up its mirrors.
            if job.memory.is_freeing(Use.MIRRORS):
                mirror.pace.record_mirrors_freed()
            mirror.pace.observe(snapshot.step if snapshot else None, now, kept_step)

            mirrored_step = min(mirrored_step, mirror.pace.usable_step)
            wait_s = max(wait_s, mirror.pace.wait_s(now))
            if reason := mirror.pace.missing_reason(now):
                why_missing = f"node {source.node} has no mirror on node {state.node} ({reason})"

        # A mirror is of use only while the ranks still hold the same step, so their next snapshot waits for it.
        if job.attempt is not None:
            job.attempt.heartbeats.delay_snapshots(now + wait_s, mirrored_step if self._sources else 0)
        if _shares_checkpoints(job):  # otherwise no mirror outlives the loss of the first node
            job.mirrored_step = mirrored_step
        return why_missing

    def _update_sources(self, job: JobRunner, plan: LaunchPlan) -> None:
        """Find out which nodes this one mirrors, whenever the attempt's layout has changed."""
        state = job.machine.state
        layout = (plan, len(state.record.workers))
        if layout == self._layout:  # searching again is costly, since there may be thousands of peers
            return
        self._layout = layout
        self._sources = find_sources(*layout)
        while len(self._mirrors) < len(self._sources):
            self._mirrors.append(Mirror(partial(self._limit, job), partial(_warn, state)))

    def _limit(self, job: JobRunner) -> int:
        """Return the bytes that one mirror may use, which is an equal share of the budget for all mirrors."""
        return job.memory.limit(Use.MIRRORS) // max(1, len(self._sources))

    def close(self) -> None:
        for mirror in self._mirrors:
            mirror.close()


def _shares_checkpoints(job: JobRunner) -> bool:
    """Whether all nodes see checkpoint.dir. They do unless it lies in a run directory that they do not share."""
    if not env.get(env.UNSHARED_RUN_DIR):
        return True
    root = job.storage.folder.root
    checkpoint_dir = parse_location(job.submitted_spec.checkpoint.dir, root)
    return not (isinstance(checkpoint_dir, Path) and checkpoint_dir.is_relative_to(root))


def _warn(state: NodeState, text: str) -> None:
    """Add a warning to whichever attempt is current at the time of the call."""
    state.record.warn(text)
