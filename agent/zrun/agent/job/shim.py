"""Starts a job's shim, and turns its messages into events of the state machine.

Each message is a dict whose key "said" gives its kind (shim/messages.py). These are the less obvious kinds:

    rank, rank-exited   the shim has found a rank's process, or seen it exit
    exited              a process that the agent asked for has exited: torchrun, the snapshot's writer or setup
    swept               a requested kill is complete; `left` is what could not be killed or removed
    freed               a process that had survived SIGKILL has finally exited
    ending              the shim kills the ranks unasked, because this agent has stalled for `stood_s`
    still, lost         from the agent's own ShimClient: it has killed a silent shim, or the shim is gone

A MEMBER is a rank of a process group that the script has started itself.
"""

import os
import time
from contextlib import suppress
from dataclasses import replace
from typing import Final, cast

from zrun.agent.decisions import events as e
from zrun.agent.decisions.finish import may_spare_strays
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
    """Connects one job's state machine to its shim.

    A shim serves all attempts. It is "ready" once it holds the node's lock and has removed what an earlier one left.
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
        self._kill_number = 0
        """The number of the latest kill. `job.shim.latest_spawn_id` is that of the latest spawn."""
        self._closing = False
        self._spares_strays = False
        """Whether the latest kill was to leave alone what the script has left running."""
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
            await shim.start(job.config.job, job.boot, job.storage.lock_path, log)
        except OSError as error:
            job.shim = None
            why = f"{describe_error(error, job.storage.node_dir)}: the shim cannot be started"
            job.feed(e.LaunchRefused(job.failure(FailureKind.LAUNCH, why)))
            return
        # This sets how long the shim tolerates an agent that sends no keepalives.
        shim.set_keepalive_timeout(max(self.lease_s, MAX_PAUSE_S))

    def set_lease(self, lease_s: float) -> None:
        if lease_s != self.lease_s and self._job.shim is not None:
            self._job.shim.set_keepalive_timeout(max(lease_s, MAX_PAUSE_S))
        self.lease_s = lease_s

    def signal(self, ranks: list[int], number: int) -> None:
        """Send a signal to these ranks, through the shim if there is one."""
        if self._job.shim is not None:
            self._job.shim.signal(ranks, number)
            return

        # The pids are still valid, because the lost shim had reaped none of these ranks a moment ago.
        for worker in self._job.machine.state.record.living_workers:
            if worker.rank in ranks:
                with suppress(OSError):
                    os.kill(worker.pid, number)

    def kill_all(self) -> None:
        job = self._job
        record = self._job.machine.state.record
        self._launcher.cancel()
        # Tell the state machine first, so that it does not take the coming deaths for the cause of a failure.
        if record.living_workers or record.groups:  # ranks, or process groups that the script has started itself
            job.feed(e.Signalled([worker.rank for worker in record.living_workers], time.time()))
        if job.shim is None:  # no shim will confirm the kill, so the state machine must not wait for that
            job.feed(e.CleanupFinished([]))
            return

        self._kill_number += 1
        succeeded = bool(record.workers) and all(worker.exit_code == 0 for worker in record.workers.values())
        # *Strays* are processes that the script has left running. Plain torchrun would let them live. Where zrun does
        # not, a job that stands in for torchrun names them in a warning.
        name_strays = succeeded and (job.spec.torchrun is not None or job.spec.observe)
        self._spares_strays = job.config.leaves_strays and may_spare_strays(
            job.machine.state, is_sparing=self._spares_strays
        )
        late_log = str(job.storage.node_dir / "background.log") if self._spares_strays else None
        secret_forms = job.redactor.forms if self._spares_strays else ()
        job.shim.kill(self._kill_number, name_strays=name_strays, late_log=late_log, secret_forms=secret_forms)

    async def close(self) -> None:
        self._closing = True
        if self._job.shim is not None:
            if self._spares_strays and not may_spare_strays(self._job.machine.state, is_sparing=True):
                self._job.shim.kill(self._kill_number + 1)  # the job has failed after this node had become idle
            await self._job.shim.close()

    def _on_message(self, raw: ShimMessage) -> None:
        job = self._job
        fields = {key: job.redactor.value(value) if key in _REDACTED_FIELDS else value for key, value in raw.items()}
        message = cast("ShimMessage", fields)
        if removed := cast("list[str]", fields.get("removed", [])):
            job.log.warning("swept", count=len(removed), what=removed)
        if left := fields.get("left"):
            job.log.error("left behind", what=left)

        match message["said"]:
            case "still":
                job.log.error("unresponsive shim killed", for_s=message["for_s"])
            case "ready":
                job.log.info("shim ready", processes_found_by=message["means"])
                job.read_left_over()
                job.feed(e.ShimReady(message["left"], message["removed"]))
            case "ending" if message["stood_s"]:
                job.feed(e.AgentStalled(message["stood_s"], message["at"]))

            case "rank":
                job.feed(e.RankSeen(message["rank"], message["pid"]))
            case "rank-exited" if message["name"] == MEMBER:
                if job.attempt is not None:
                    added_ranks.report_ended(job, job.attempt, message)
            case "rank-exited":
                self._rank_exited(message)

            case "spawned" if message["name"] == snapshot_writer.NAME:
                self._writer.handle_spawned(message["id"], message["pid"])
            case "exited" if message["name"] == snapshot_writer.NAME:
                self._writer.handle_exit(message)
            case "not-spawned" if message["name"] == snapshot_writer.NAME:
                self._not_spawned(message)
            case "exited" | "not-spawned" if job.shim is None or message["id"] != job.shim.latest_spawn_id:
                pass  # refers to an earlier spawn
            case "exited" if message["name"] == "torchrun":
                lines = job.read_log_tail(job.attempt.paths.torchrun_log) if job.attempt is not None else []
                in_use = address_in_use("\n".join(lines))
                job.feed(e.TorchrunExited(message["exit_code"], message["signal"], message["at"], in_use, lines))
            case "exited":  # the only other kind of process is the setup commands'
                self._launcher.end_setup(message)
            case "not-spawned":
                self._not_spawned(message)

            case "swept" if message["id"] == self._kill_number:
                if strays := message.get("strays"):
                    job.warn(f"killed what the script left running, which it must wait for: {'; '.join(strays[:5])}")
                if job.attempt is not None:
                    job.attempt.logs.drain()
                    job.feed(e.HeartbeatsRead(job.attempt.heartbeats.read()))
                if self._launcher.setup_timeout:  # no exit was seen; an unkillable process must not block the job
                    self._launcher.end_setup(None)
                job.feed(e.CleanupFinished(message["left"], message["removed"]))

            case "standby-started" | "standby-ready" | "standby-gone" | "activated" | "not-activated":
                self._on_standby_message(message)
            case "freed":
                job.log.warning("unkillable process exited", still=message["left"])
                job.feed(e.StuckProcessExited(message["left"], message["removed"]))
            case "output-problem":
                job.warn(f"{message['problem']} on {job.node}")
            case "waiting":
                job.warn(f"waiting for a previous agent's shim to release this node: {message['holder']}")
            case "lost" if not self._closing:
                job.shim = None
                self._launcher.cancel()
                self._launcher.ranks.forget()
                logged = job.read_log_tail(self._log_file, self._log_start)
                job.feed(e.ShimLost(time.time(), tuple(map(format_for_display, logged))))

    def _on_standby_message(self, message: StandbyMessage) -> None:
        job = self._job
        ranks = self._launcher.ranks
        if job.shim is None or message.get("id", job.shim.latest_spawn_id) != job.shim.latest_spawn_id:
            return  # refers to an earlier activation
        try:
            event = ranks.handle_message(job.shim, message)
        except (LaunchError, OSError) as error:
            event = e.LaunchRefused(job.failure(FailureKind.LAUNCH, error))
        job.log.info("standbys", ready=sorted(ranks.ready_standby_pids), why=message.get("error") or message["said"])
        if event is not None:
            job.feed(event)

    def _rank_exited(self, message: RankExit) -> None:
        job = self._job
        attempt = self._job.attempt
        rank = message["rank"]
        code = message["exit_code"]
        signal = message["signal"]
        at = message["at"]
        if attempt is None:
            job.feed(e.RankExited(rank, message["pid"], code, signal, at, []))
            return

        # Read all that the rank has left first, so that its exit is judged together with its last error and step.
        attempt.logs.drain([rank])
        job.read_events(rank)
        job.feed(e.HeartbeatsRead(attempt.heartbeats.read()))
        worker = job.machine.state.record.workers.get(rank) or WorkerRecord(rank)
        job.feed(replace(describe_exit(job, attempt, worker, code, signal, at), pid=message["pid"]))

    def _not_spawned(self, message: SpawnFailed) -> None:
        job = self._job
        why = message["error"]
        if message["errno"]:
            why = describe_error(OSError(message["errno"], message["strerror"], message["path"]), job.storage.node_dir)
        text = f"{why}: {message['name']} cannot be started"
        if message["name"] == "setup":
            job.feed(e.SetupEnded(job.failure(FailureKind.SETUP, text)))
        elif message["name"] == snapshot_writer.NAME:
            self._writer.failed(message["id"], text)
        else:
            job.feed(e.LaunchRefused(job.failure(FailureKind.LAUNCH, text)))
