"""Starts a job's shim, and turns its messages into events of the state machine."""

import os
import time
from contextlib import suppress
from dataclasses import replace
from typing import Final, cast

from zrun.agent.decisions import events as e
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.job import added_ranks, snapshot_writer
from zrun.agent.job.context import Job
from zrun.agent.job.exits import describe_exit
from zrun.agent.job.launch import Launcher
from zrun.agent.job.snapshot_writer import SnapshotWriter
from zrun.agent.launch.torchrun import address_in_use, describe_error
from zrun.agent.shim.client import KeepaliveThread, ShimClient, ShimStarter
from zrun.agent.shim.lease import MAX_PAUSE_S
from zrun.agent.shim.messages import MEMBER, RankExit, ShimMessage, SpawnFailed, StandbyMessage
from zrun.core.diagnosis.failure import FailureKind
from zrun.core.errors import LaunchError
from zrun.core.host.private_files import open_append
from zrun.formats.logs.process_log import format_for_display

_REDACTED_FIELDS: Final = ("left", "removed", "holder")
"""Fields of shim messages that quote command lines or file names, which may contain secrets."""


class ShimLink:
    """A shim serves all attempts. It is "ready" once it holds the node's lock and has removed what an earlier one left.

    Spawns and kills are numbered, so that late answers to earlier ones are ignored. If the shim is "lost" before
    `close`, the launch and the standbys are lost with it, and the state machine decides whether to start another.
    """

    def __init__(
        self, job: Job, launcher: Launcher, writer: SnapshotWriter, keepalives: KeepaliveThread, starter: ShimStarter
    ) -> None:
        self._starter = starter
        self._writer = writer
        self._job = job
        self._launcher = launcher
        self._keepalives = keepalives
        self._log_file = job.storage.node_dir / "keeper.log"
        self._log_start = 0
        """Earlier bytes of the log are from previous shims."""
        self._kills = 0
        self._closing = False
        self.lease_s = 0.0

    async def start(self) -> None:
        def open_log() -> int:
            log = open_append(self._log_file)
            self._log_start = os.fstat(log).st_size
            return log

        job = self._job
        try:
            log = await job.on_storage(open_log)
            shim = job.shim = ShimClient(self._keepalives, self._on_message, starter=self._starter)
            await shim.start(job.config.job, job.boot, job.storage.lock, log)
        except OSError as error:
            job.shim = None
            why = f"{describe_error(error, job.storage.node_dir)}: the shim cannot be started"
            job.feed(e.LaunchRefused(job.failure(FailureKind.LAUNCH, why)))
            return
        shim.lease(max(self.lease_s, MAX_PAUSE_S))

    def set_lease(self, lease_s: float) -> None:
        if lease_s != self.lease_s and self._job.shim is not None:
            self._job.shim.lease(max(lease_s, MAX_PAUSE_S))
        self.lease_s = lease_s

    def signal(self, ranks: list[int], number: int) -> None:
        """Without a shim, the pids are still valid, because it had reaped none of these ranks a moment ago."""
        if self._job.shim is not None:
            self._job.shim.signal(ranks, number)
            return
        for worker in self._job.machine.state.record.living:
            if worker.rank in ranks:
                with suppress(OSError):
                    os.kill(worker.pid, number)

    def kill_all(self) -> None:
        job = self._job
        record = self._job.machine.state.record
        self._launcher.cancel()
        if record.living or record.groups:
            job.feed(e.Signalled([worker.rank for worker in record.living], time.time()))
        if job.shim is None:
            job.feed(e.CleanupFinished([]))
            return
        self._kills += 1
        succeeded = bool(record.workers) and all(worker.exit_code == 0 for worker in record.workers.values())
        job.shim.kill(self._kills, name_strays=succeeded and (job.spec.torchrun is not None or job.spec.observe))

    async def close(self) -> None:
        self._closing = True
        if self._job.shim is not None:
            await self._job.shim.close()

    def _on_message(self, raw: ShimMessage) -> None:
        job = self._job
        fields = {key: job.redactor.value(value) if key in _REDACTED_FIELDS else value for key, value in raw.items()}
        line = cast("ShimMessage", fields)
        if removed := cast("list[str]", fields.get("removed", [])):
            job.log.warning("swept", count=len(removed), what=removed)
        if left := fields.get("left"):
            job.log.error("left behind", what=left)
        match line["said"]:
            case "still":
                job.log.error("unresponsive shim killed", for_s=line["for_s"])
            case "ready":
                job.log.info("shim ready", processes_found_by=line["means"])
                job.read_left_over()
                job.feed(e.ShimReady(line["left"], line["removed"]))
            case "ending" if line["stood_s"]:
                job.feed(e.AgentStalled(line["stood_s"], line["at"]))
            case "rank":
                job.feed(e.RankSeen(line["rank"], line["pid"]))
            case "rank-exited" if line["name"] == MEMBER:
                if job.attempt is not None:
                    added_ranks.report_ended(job, job.attempt, line)
            case "rank-exited":
                self._rank_exited(line)
            case "spawned" if line["name"] == snapshot_writer.NAME:
                self._writer.spawned(line["id"], line["pid"])
            case "exited" | "not-spawned" if job.shim is None or line["id"] != job.shim.spawned:
                pass  # refers to an earlier spawn
            case "exited" if line["name"] == "torchrun":
                lines = job.tail(job.attempt.paths.torchrun_log) if job.attempt is not None else []
                in_use = address_in_use("\n".join(lines))
                job.feed(e.TorchrunExited(line["exit_code"], line["signal"], line["at"], in_use, lines))
            case "exited" if line["name"] == snapshot_writer.NAME:
                self._writer.ended(line)
            case "exited":
                self._launcher.end_setup(line)
            case "not-spawned":
                self._not_spawned(line)
            case "swept" if line["id"] == self._kills:
                if strays := line.get("strays"):
                    job.warn(f"killed what the script left running, which it must wait for: {'; '.join(strays[:5])}")
                if job.attempt is not None:
                    job.attempt.logs.drain()
                    job.feed(e.HeartbeatsRead(job.attempt.heartbeats.read()))
                if self._launcher.setup_timeout:  # no exit was seen; an unkillable process must not block the job
                    self._launcher.end_setup(None)
                job.feed(e.CleanupFinished(line["left"], line["removed"]))
            case "standby-started" | "standby-ready" | "standby-gone" | "activated" | "not-activated":
                self._on_standby_message(line)
            case "freed":
                job.log.warning("unkillable process exited", still=line["left"])
                job.feed(e.StuckProcessExited(line["left"], line["removed"]))
            case "output-problem":
                job.warn(f"{line['problem']} on {job.node}")
            case "waiting":
                job.warn(f"waiting for a previous agent's shim to release this node: {line['holder']}")
            case "lost" if not self._closing:
                job.shim = None
                self._launcher.cancel()
                self._launcher.ranks.forget()
                logged = job.tail(self._log_file, self._log_start)
                job.feed(e.ShimLost(time.time(), tuple(map(format_for_display, logged))))

    def _on_standby_message(self, line: StandbyMessage) -> None:
        job = self._job
        ranks = self._launcher.ranks
        if job.shim is None or line.get("id", job.shim.spawned) != job.shim.spawned:
            return  # refers to an earlier activation
        try:
            event = ranks.handle_message(job.shim, line)
        except (LaunchError, OSError) as error:
            event = e.LaunchRefused(job.failure(FailureKind.LAUNCH, error))
        job.log.info("standbys", ready=sorted(ranks.standbys), why=line.get("error") or line["said"])
        if event is not None:
            job.feed(event)

    def _rank_exited(self, line: RankExit) -> None:
        job = self._job
        attempt = self._job.attempt
        rank = line["rank"]
        code = line["exit_code"]
        signal = line["signal"]
        at = line["at"]
        if attempt is None:
            job.feed(e.RankExited(rank, line["pid"], code, signal, at, []))
            return
        attempt.logs.drain([rank])
        job.read_events(rank)
        job.feed(e.HeartbeatsRead(attempt.heartbeats.read()))
        worker = job.machine.state.record.workers.get(rank) or WorkerRecord(rank)
        job.feed(replace(describe_exit(job, attempt, worker, code, signal, at), pid=line["pid"]))

    def _not_spawned(self, line: SpawnFailed) -> None:
        job = self._job
        why = line["error"]
        if line["errno"]:
            why = describe_error(OSError(line["errno"], line["strerror"], line["path"]), job.storage.node_dir)
        text = f"{why}: {line['name']} cannot be started"
        if line["name"] == "setup":
            job.feed(e.SetupEnded(job.failure(FailureKind.SETUP, text)))
        elif line["name"] == snapshot_writer.NAME:
            self._writer.failed(text)
        else:
            job.feed(e.LaunchRefused(job.failure(FailureKind.LAUNCH, text)))
