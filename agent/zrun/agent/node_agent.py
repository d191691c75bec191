"""The agent's loop: it runs all jobs of one node, talks to the coordinator, and shuts down on a signal.

A coordinator is *embedded* if it was started for a single job. It then runs on that job's *first node*, and is lost
with it. The agent's *launcher* is the process that has started it, for example over ssh.
"""

import asyncio
import contextlib
import math
import os
import signal
import socket
import time
from collections.abc import Coroutine
from functools import partial
from typing import Any, Final

import msgspec
from structlog.typing import FilteringBoundLogger

from zrun.agent.config import AgentConfig
from zrun.agent.decisions import events as e
from zrun.agent.decisions.finish import has_finished_unasked
from zrun.agent.decisions.pace import POLL_S, STEADY_POLL_S, has_ample_lease
from zrun.agent.decisions.partition import DECIDE, requires_lease
from zrun.agent.decisions.snapshots import is_snapshot_needed
from zrun.agent.host import vitals
from zrun.agent.host.hardware import HardwareMonitor
from zrun.agent.host.health import HealthCheck
from zrun.agent.host.networks import choose_address, networks
from zrun.agent.job.diagnostics import dump_stacks, record_profile
from zrun.agent.job.runner import JobRunner
from zrun.agent.liveness_file import LivenessFile
from zrun.agent.net.client import CoordinatorClient
from zrun.agent.net.credential import Credential
from zrun.agent.net.reachability import Reachability
from zrun.agent.net.referral import Referral
from zrun.agent.node_command import NodeCommand
from zrun.agent.notices import NoticeReader
from zrun.agent.own_log import LogRedactor
from zrun.agent.replication import SnapshotReplicator
from zrun.agent.replies import Replies
from zrun.agent.shim.client import KeepaliveThread
from zrun.agent.shim.messages import Endpoint, LeaseState
from zrun.agent.snapshot_protection import protect_snapshot
from zrun.core import env
from zrun.core.errors import Exit
from zrun.core.ids import new_incarnation_id
from zrun.core.release import RELEASE
from zrun.wire.frames import PROTOCOL
from zrun.wire.order import (
    Ack,
    Down,
    Examine,
    Goodbye,
    JobConfig,
    JobConfigs,
    JobOrder,
    Leave,
    Order,
    Stacks,
    TellSecrets,
    Welcome,
)
from zrun.wire.profile import ProfileRequest
from zrun.wire.report import Hello, Lines, NodeReport, Up, WarnLine

RELEASE_WAIT_S: Final = 1.0
"""After SIGTERM, how long an idle agent waits for the coordinator to release its jobs."""
EXIT_CODE_WAIT_S: Final = 30.0
"""How long it then waits for the exit code of a job that may have succeeded, which its node's command must return."""
DEFAULT_GRACE_S: Final = 600.0
ORPHAN_TIMEOUT_S: Final = 60.0
"""An agent whose launcher has disconnected shuts down after this long without a coordinator."""
COORDINATOR_WAIT_S: Final = 10.0
"""How long a shutdown waits for an unreachable coordinator, capped at a quarter of the remaining grace period."""
DUPLICATE_SIGNAL_S: Final = 5.0
"""A second SIGTERM within this time is a duplicate: a scheduler signals every process, and parents forward it."""


class Agent:
    """One incarnation of a node's agent, identified by `boot`.

    It has a JobRunner for each job. `run` polls them in a loop, while the CoordinatorClient calls `_report` for what to
    send and `_on_message` with what it receives.

    The agent's end has these states:

        _shutdown_deadline   _exit_reason   state
        None                 None           running
        set, by SIGTERM      None           *leaving*: the jobs may save and stop; at the deadline, `end` is called
        any                  set, by `end`  the jobs are killed at once

    Either way, `run` returns only when all jobs are idle.
    """

    def __init__(self, config: AgentConfig, log: FilteringBoundLogger, log_redactor: LogRedactor | None = None) -> None:
        self._log_redactor = log_redactor or LogRedactor()
        self.node = config.node or socket.gethostname()
        self.boot = new_incarnation_id()
        self._log = log.bind(node=self.node, boot=self.boot)

        # The jobs, and what the reports say about the node
        self._jobs: dict[str, JobRunner] = {}
        self._orders: dict[str, JobOrder] = {}
        self._lease_s = 3.0
        self._report_serial = 0
        """The number of the latest report. `_order_serial` is that of the latest order that was applied."""
        self._order_serial = 0
        self._gpus = vitals.gpu_count()
        self._labels = config.labels
        self._starter = config.shim_starter
        self._networks: dict[str, str] = {}
        self._keepalives = KeepaliveThread()

        # The connection to the coordinator
        credential = Credential(config.token_path, self.node)
        self._credential = credential
        token = (lambda: config.given_token) if config.given_token else credential.token
        self._client = CoordinatorClient(config.address, token, self._hello, self._report, self._on_message, self._log)
        self._watches_stdin = bool(config.given_token)
        """A launcher that has passed the token on stdin keeps that open, so its end shows that the launcher is gone."""
        self._is_launcher_gone = False
        self._last_connected_at = time.monotonic()
        self._reachability = Reachability(self._log, alone=config.is_only_node())
        """Tracks the contact with the coordinator and with the other nodes."""
        # The local address of each new connection shows on which network the other agents can reach this one.
        self._client.on_connect = lambda address: self._reachability.open(
            choose_address(address, networks(), env.snapshot())
        )
        self._client.fixed_address = config.url is not None  # a rejection by the coordinator is then final

        # Checks and services that run beside the jobs
        self._health = HealthCheck()
        self._hardware = HardwareMonitor(self._client.changed)
        self._replicator = SnapshotReplicator(self._reachability.snapshot_server)
        self._notices = NoticeReader(self.node, config.notice_file)
        self._replies = Replies(self._jobs, self._client.changed, self._log)
        self._liveness_file = LivenessFile(config.alive_file)

        # How this node was started
        self._node_command = NodeCommand.from_env()
        """Set if this node has joined through a torchrun-style command of its own, which waits for this agent."""
        self._idle_timeout_s = self._node_command.patience_s if self._node_command else math.inf
        """How long an idle agent waits for the coordinator, counted from `_last_message_at`."""
        self._last_message_at = time.monotonic()
        self._requeue = config.requeue
        """Whether to exit as preempted after SIGTERM, so that the scheduler starts this agent again."""
        self._has_other_slurm_nodes = env.get("SLURM_JOB_NUM_NODES", "1") != "1"
        self._own_env = env.without_zrun_variables(env.snapshot()) if config.own_env else None
        """If set, the ranks get this agent's variables instead of those that were submitted with the job."""
        self._referral = Referral(*config.referral_address) if config.referral_address else None
        """Tells nodes that join through `--master-port` where the coordinator listens."""

        # The shutdown
        self._shutdown_deadline: float | None = None
        self._last_sigterm_at = 0.0
        self._gave_up_on_coordinator = False
        self._is_first_node_replaced = False
        """Whether a new first node has taken over, with a coordinator that knows nothing of this agent's attempt."""
        self._connection_task: asyncio.Task[None] | None = None
        self._exit_reason: str | None = None
        self._eviction_notice = ""
        """The reason that a scheduler has given for the SIGTERM, if any."""
        self._exit_code_deadline = 0.0
        self._idle_since: float | None = None
        self._exit_code = Exit.DONE
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self) -> Exit:
        if self._watches_stdin:
            asyncio.get_running_loop().add_reader(0, self._on_stdin)
        self._log.info("agent started", gpus=self._gpus)
        self._connection_task = asyncio.create_task(self._client.run())
        hardware = asyncio.create_task(self._hardware.run())

        try:
            while not self._done():
                self._poll()
                if self._is_steady():
                    await self._client.wait_for_change(STEADY_POLL_S)
                else:
                    now = time.monotonic()
                    await asyncio.sleep(min([POLL_S, *(job.next_poll_at - now for job in self._jobs.values())]))
        finally:
            await asyncio.gather(*(job.close() for job in self._jobs.values()))
            background = [self._connection_task, hardware, *self._replies.node_checks]
            for task in background:
                task.cancel()
            await asyncio.gather(*background, *self._tasks, return_exceptions=True)
            self._reachability.port.close()
            self._replicator.close()
            self._keepalives.close()
            self._client.close()
        self._log.info("agent stopped", why=self._exit_reason or "shutdown requested")
        return self._exit_code

    def _is_steady(self) -> bool:
        """Whether the loop may poll less often, because all jobs just train and the coordinator answers."""
        if not self._jobs or self._shutdown_deadline is not None or not self._client.connected:
            return False
        is_in_touch = has_ample_lease(self._reachability.partition_detector.since_contact_s, self._lease_s)
        return is_in_touch and all(job.is_steady for job in self._jobs.values())

    def _poll(self) -> None:
        self._keepalives.tick()
        now = time.monotonic()
        self._liveness_file.tick(now, connected=self._client.connected)
        if self._shutdown_deadline is not None and now >= self._shutdown_deadline and self._exit_reason is None:
            self.end("the node's shutdown grace period expired")

        for name, job in list(self._jobs.items()):
            job.poll()
            self._notices.poll(job)
            if self._node_command is not None and has_finished_unasked(job.machine.state):
                self._exit_code_deadline = now + EXIT_CODE_WAIT_S
            if job.released:
                del self._jobs[name]
                self._orders.pop(name, None)
                self._spawn(job.close())
                self._client.changed()  # an embedded coordinator waits for this before it exits

        self._refer_joining_nodes()
        self._check_partition()
        self._protect_snapshots(now)
        self._replies.cancel_obsolete_checks()
        self._share_leases()
        self._check_orphaned(now)
        self._stop_without_coordinator(now)
        self._replicator.poll(self._jobs.values())

        idle = all(job.idle for job in self._jobs.values())
        self._idle_since = (self._idle_since or now) if idle else None
        if idle and self._exit_reason is None:
            self._end_if_first_node_is_gone(now)

    def _done(self) -> bool:
        """Whether `run` may return: all jobs are idle, and the agent was ended or its shutdown is complete."""
        if self._idle_since is None:
            return False
        if self._exit_reason is not None:
            return True
        # Another node may still have to fetch a snapshot from this one, in order to write it to disk.
        has_needed_snapshot = any(is_snapshot_needed(job.machine.state) for job in self._jobs.values())
        # A job that moves to another node still has to learn which files this one sees.
        is_handing_over = any(order.hand_over for order in self._orders.values())
        if (has_needed_snapshot or is_handing_over) and not self._gave_up_on_coordinator:
            return False
        if self._client.connected and time.monotonic() < self._exit_code_deadline:
            return False
        leaving = self._shutdown_deadline is not None
        return leaving and (not self._jobs or time.monotonic() >= self._idle_since + RELEASE_WAIT_S)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # Signals and the shutdown

    def on_signal(self, number: signal.Signals) -> None:
        if number == signal.SIGTERM and self._shutdown_deadline is not None and env.get("SLURM_JOB_ID"):
            return  # after its warning, Slurm signals again when KillWait begins, and a save may need that time
        # This node's command sends SIGINT when it finds that the first node's command was restarted.
        if number == signal.SIGINT and self._node_command is not None and self._node_command.is_replaced():
            self._leave_for_new_first_node()
        elif number in (signal.SIGTERM, signal.SIGINT):
            self._on_term()
        else:
            self._on_preemption_signal(number.name.removeprefix("SIG"))

    def _on_term(self) -> None:
        """Begin a graceful shutdown: jobs save and stop within their grace period. A second signal kills them."""
        previous_sigterm_at = self._last_sigterm_at
        self._last_sigterm_at = time.monotonic()
        if self._shutdown_deadline is not None:
            if self._last_sigterm_at - previous_sigterm_at > DUPLICATE_SIGNAL_S:
                self.end("received a second termination signal")
            return

        grace_s = max((job.spec.preempt.grace_s for job in self._jobs.values()), default=DEFAULT_GRACE_S)
        self._eviction_notice = self._notices.newest(time.time())
        if self._requeue:
            self._exit_code = Exit.PREEMPTED
        self._log.warning("node shutting down", within_s=grace_s, why=self._eviction_notice or "TERM")
        self._shutdown_deadline = time.monotonic() + grace_s
        self._reachability.partition_detector.begin_leaving()
        self._idle_since = None

        for job in self._jobs.values():
            if not job.machine.state.has_peers:  # a multi-node job may continue without this node
                job.feed(e.PreemptRequested())
        self._client.changed()

    def _on_preemption_signal(self, name: str) -> None:
        """Preempt the jobs that list this signal in preempt.signals. The agent keeps running."""
        self._log.warning("signal", signal=name)
        for job in self._jobs.values():
            # The script of an srun task gets the signal itself, and may handle it (launch/task_signals.py).
            if name in job.spec.preempt.signals and not job.spec.is_task:
                job.feed(e.PreemptRequested())

    def end(self, why: str) -> None:
        """Kill the jobs' processes, and return from `run`."""
        self._exit_reason = why
        self._idle_since = None
        for job in self._jobs.values():
            job.feed(e.ImmediateShutdown(why))

    # When the launcher, the coordinator or the other nodes are out of reach

    def _on_stdin(self) -> None:
        """Detect end of file on stdin, which means that the launcher has disconnected."""
        with contextlib.suppress(OSError):
            if os.read(0, 4096):
                return
        asyncio.get_running_loop().remove_reader(0)
        self._is_launcher_gone = True
        self._log.warning("launcher disconnected", why="the agent keeps running while the coordinator is reachable")

    def _check_orphaned(self, now: float) -> None:
        """Shut down an agent started over ssh once both its launcher and the coordinator are gone."""
        if self._client.connected:
            self._last_connected_at = now
            return
        is_orphaned = self._is_launcher_gone and now - self._last_connected_at > ORPHAN_TIMEOUT_S
        if is_orphaned and self._shutdown_deadline is None:
            self._log.warning("agent orphaned", why="both the launcher and the coordinator are gone")
            self._on_term()

    def _stop_without_coordinator(self, now: float) -> None:
        """During a shutdown without a coordinator (the host may be going down), save the jobs that need none."""
        if self._shutdown_deadline is None or self._gave_up_on_coordinator:
            return
        left_s = self._shutdown_deadline - now
        waited_s = now - max(self._last_sigterm_at, self._last_connected_at)
        if waited_s >= min(COORDINATOR_WAIT_S, left_s / 4):
            self._gave_up_on_coordinator = True
            for job in self._jobs.values():
                job.feed(e.GracefulShutdown(left_s, "the node is shutting down and the coordinator is unreachable"))

    def _check_partition(self) -> None:
        """Stop the jobs from which this node is partitioned, and exit if the partition lasts too long."""
        cut_off = self._reachability.poll([job.machine.state for job in self._jobs.values()], self._lease_s)
        self._client.beat_s = self._reachability.beat_s
        for name, why in cut_off.items():
            self._log.error("node partitioned", job=name, why=why)
            text = f"node {self.node} was cut off: {why}; its agent stopped its workers"
            self._jobs[name].feed(e.Partitioned(text, time.time()))
        # A node that has joined through a command of its own waits for `_idle_timeout_s` instead.
        abandoned = self._reachability.has_partition_timed_out and self._node_command is None
        if abandoned and self._exit_reason is None and all(job.idle for job in self._jobs.values()):
            self._exit_code = Exit.UNREACHABLE
            self.end("the coordinator and the other nodes were unreachable for too long")

    def _protect_snapshots(self, now: float) -> None:
        """Tell each job whether this node's memory may soon be lost, so that it can write its snapshot to disk."""
        quiet_s = self._reachability.partition_detector.since_contact_s
        # DECIDE is the fraction of a lease after which a node gives up on a silent coordinator.
        is_first_node_gone = quiet_s >= DECIDE * self._lease_s or self._is_first_node_replaced
        for job in self._jobs.values():
            protect_snapshot(
                job,
                now,
                quiet_s=quiet_s,
                is_leaving=self._shutdown_deadline is not None,
                is_first_node_gone=is_first_node_gone,
                has_other_slurm_nodes=self._has_other_slurm_nodes,
            )

    def _share_leases(self) -> None:
        """Give each shim what it needs to renew the lease if this process stalls."""
        endpoint = Endpoint(url=self._client.url, token=self._client.token, node=self.node)
        for job in self._jobs.values():
            if job.shim is None:
                continue
            began = self._reachability.lease_began(job.machine.state)
            lease = None
            if began is not None:
                lease = LeaseState(lease_s=max(self._lease_s, 1.0), began=began, endpoint=endpoint)
            job.shim.share_lease(lease)

    # Jobs for which the user runs a torchrun-style command on each node
    #
    # The first node's command starts the coordinator, and the others join it. If that command is restarted, the
    # first node is *replaced*. The other nodes' agents then exit, and their commands join again with new ones.

    def _refer_joining_nodes(self) -> None:
        """Between attempts, listen on the store's port and tell joining nodes where the coordinator is.

        Call this before an order is applied too, so that the port is free again for the ranks.
        """
        if self._referral is None:
            return
        # The port is given up if ranks are about to start or still run, or if the job or this agent is ending.
        ordered = any(order.run is not None or order.release for order in self._orders.values())
        if ordered or self._exit_reason is not None or not all(job.idle for job in self._jobs.values()):
            self._referral.close()
        elif self._client.url:
            self._referral.poll(self._client.url)

    def _leave_for_new_first_node(self) -> None:
        """End the ranks and write their snapshot, because a new agent will join the run without this one's memory."""
        self._is_first_node_replaced = True
        if self._connection_task is not None:
            self._connection_task.cancel()  # the new coordinator must not count on this agent
        for job in self._jobs.values():
            job.feed(e.Partitioned("the first node was replaced", time.time()))

    def _end_if_first_node_is_gone(self, now: float) -> None:
        """End an idle agent that has joined through a command of its own, if the first node is silent or replaced."""
        if now - self._last_message_at > self._idle_timeout_s:
            self.end(f"the first node has not answered for {self._idle_timeout_s:g} s")
        elif self._is_first_node_replaced:
            self.end("the first node was replaced")  # the node's command joins again

    # Messages from the coordinator

    def _on_message(self, message: Down) -> None:
        self._last_message_at = time.monotonic()
        match message:
            case Order():
                self._apply_order(message)
            case Ack(boot, acked):
                if boot == self.boot:
                    self._reachability.partition_detector.record_ack(acked)
            case JobConfigs(jobs):
                for config in jobs:
                    self._apply_job_config(config)

            # A request for a profile travels as a Stacks message with a third field.
            case Stacks(job, into, None) if job in self._jobs:
                self._spawn(dump_stacks(self._jobs[job], into))
            case Stacks(job, into, ProfileRequest() as request) if job in self._jobs:
                self._spawn(record_profile(self._jobs[job], request, into, partial(self._replies.send_profile, job)))

            # Examine asks for a check of the GPUs and the network, for files' stamps, or for `zrun doctor`'s facts.
            case Examine(check=check) if check is not None:
                self._replies.start_node_check(message, check.job)
            case Examine(present=present) if present:
                self._replies.start_file_check(message)
            case Examine():
                self._spawn(self._replies.probe(message))

            case Goodbye(why):
                self._log.error("the coordinator refused this agent", why=why)
                self._exit_code = Exit.NOT_ALLOWED
                self.end(why)
            case Welcome(credential):
                self._store_credential(credential)
            case TellSecrets(job):
                self._replies.send_secrets(job)
            case Leave(why, exit_code):
                if self._node_command is not None and exit_code is not None:
                    self._node_command.write_exit_code(exit_code)
                self.end(why or "the coordinator released this node")

    def _store_credential(self, credential: str) -> None:
        self._client.token = credential
        try:
            self._credential.store(credential)
        except OSError as error:
            why = "the agent will need a new join token after a restart"
            self._log.warning("cannot store node credential", error=str(error), why=why)

    def _apply_order(self, order: Order) -> None:
        # An order with another `boot` was meant for an earlier agent on this node. And once the first node has been
        # replaced, this agent only writes its snapshot and exits.
        if order.boot != self.boot or self._is_first_node_replaced:
            return
        # An order also acknowledges a report, which renews the lease even if the order itself is outdated.
        self._reachability.partition_detector.tick(time.monotonic())
        self._reachability.partition_detector.record_ack(order.acked)
        if order.serial < self._order_serial:
            return
        if requires_lease(order) and self._reachability.partition_detector.too_late(order.lease_s):
            self._log.warning("stale order ignored", serial=order.serial, why="the lease may have expired")
            return  # the coordinator resends it if it still applies

        self._order_serial = order.serial
        self._lease_s = order.lease_s
        self._orders |= order.jobs
        self._refer_joining_nodes()
        for name, desired in order.jobs.items():
            if name in self._jobs:
                self._jobs[name].apply_order(desired, order.lease_s)
        self._client.changed()

    def _apply_job_config(self, config: JobConfig) -> None:
        """Create the job's runner, or update its settings."""
        # The config is for another launch than this node has joined, so the first node has been replaced. If it is
        # still the same job, this node's snapshot is worth writing to disk first.
        if self._node_command is not None and not self._node_command.is_for(config):
            if config.job in self._jobs:
                self._leave_for_new_first_node()
            else:
                self.end(f"the first node was replaced, and now runs {config.job}")  # the node's command joins again
            return

        config = self._config_for_this_node(config)
        self._log_redactor.hide(config.secrets.values())

        existing_job = self._jobs.get(config.job)
        try:
            if existing_job is not None:
                existing_job.update_config(config)
                return
            job = JobRunner(
                config,
                node=self.node,
                boot=self.boot,
                gpus=self._gpus,
                hardware=self._hardware,
                beats=self._keepalives,
                changed=self._client.changed,
                log=self._log,
                starter=self._starter,
            )
        except (msgspec.ValidationError, OSError) as error:
            self._log.error("cannot accept job", job=config.job, error=str(error))
            return

        self._jobs[config.job] = job
        # The job's order may have arrived before its config.
        if config.job in self._orders:
            job.apply_order(self._orders[config.job], self._lease_s)

    def _config_for_this_node(self, config: JobConfig) -> JobConfig:
        """Adapt the coordinator's config to a node that has a command or an environment of its own."""
        config = config.merge_binary()  # variables that are not UTF-8 have travelled in separate fields
        if self._node_command is not None:
            config = self._node_command.apply(config)
        if self._own_env is not None:
            webhooks = {target["url_secret"] for target in config.spec.get("notify", ())}  # ranks never see these
            variables = {name: value for name, value in self._own_env.items() if name not in webhooks}
            config = msgspec.structs.replace(config, env=variables)
        return config

    # Messages to the coordinator

    def _hello(self) -> Hello:
        self._networks = networks()
        with_secrets = [name for name, job in self._jobs.items() if job.config.secrets]
        return Hello(PROTOCOL, self.node, self.boot, RELEASE, with_secrets)

    def _report(self) -> list[Up]:
        self._report_serial += 1
        left_s = None if self._shutdown_deadline is None else max(0.0, self._shutdown_deadline - time.monotonic())
        report = NodeReport(
            node=self.node,
            boot=self.boot,
            serial=self._report_serial,
            order_serial=self._order_serial,
            jobs={name: job.report() for name, job in self._jobs.items()},
            vitals=self._hardware.add_to(vitals.read(self._gpus, self._health.check())),
            at=time.time(),
            leaving_in_s=left_s,
            leaving_why=self._eviction_notice,
            address=self._reachability.address,
            peer_port=self._reachability.port.port,
            labels=self._labels,
            networks=self._networks,
            host=env.get("SLURMD_NODENAME"),
            quiet_s=self._reachability.partition_detector.since_contact_s,
        )

        # Once this report is acknowledged, the lease counts from now.
        self._reachability.partition_detector.tick(time.monotonic())
        self._reachability.partition_detector.record_report_sent(self._report_serial)
        return [*self._take_queued_messages(), report]  # the report comes last, because it may end the job

    def _take_queued_messages(self) -> list[Up]:
        """Return the replies, alerts and chart data that have accumulated since the last report."""
        lines: list[WarnLine] = []
        dropped = 0
        for job in self._jobs.values():
            alerts, dropped_alerts = job.take_alerts()
            lines += alerts
            dropped += dropped_alerts

        messages = self._replies.take()
        charts = [data for job in self._jobs.values() if (data := job.take_chart_data()) is not None]
        if lines or dropped or charts:
            messages.append(Lines(lines, dropped, charts))
        return messages
