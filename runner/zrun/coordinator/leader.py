"""Assembles a coordinator's components, and serves agents and clients until it has to stop.

The *leader* is the coordinator that writes the journal. Usually there is no other. It is *embedded* if a launch has
started it for one job, and *standalone* if it serves many.
"""

import asyncio
import contextlib
import os
import signal
import time
from typing import TYPE_CHECKING, Any, Final

from structlog.typing import FilteringBoundLogger

from zrun.coordinator.api.gateway import Gateway
from zrun.coordinator.api.loading import ApiLoader, RouterFactories
from zrun.coordinator.api.stream import ChangeFeed
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.commands import Commands
from zrun.coordinator.config import CoordinatorConfig
from zrun.coordinator.embedded import begin_embedded, close_when_over
from zrun.coordinator.final_saves import running_jobs, wait_for_final_saves
from zrun.coordinator.jobs.clock import MachineClock, SilenceClock
from zrun.coordinator.jobs.writer import FileWriter
from zrun.coordinator.journal.log import Journal
from zrun.coordinator.journal.store import SqliteStore
from zrun.coordinator.loop import run_cluster
from zrun.coordinator.nodes.orders import PeerKeys
from zrun.coordinator.notifier import run_notifier
from zrun.coordinator.recovery import rebuild
from zrun.coordinator.server.http import Listener, fingerprint_token
from zrun.core.host import deleted_files
from zrun.core.host.atomic_files import write_json
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, OVER_UNWRITTEN

if TYPE_CHECKING:
    from zrun.coordinator.journal.postgres import PostgresStore

STOPPED_BY_SIGNAL: Final = 7
"""Exit code after SIGINT or SIGTERM: jobs are unfinished, so a supervisor restarts the coordinator.

Otherwise 0 means that the embedded job finished (OVER_UNWRITTEN if its verdict could not be written), and 1 that
startup failed.
"""
LEAD_LOST: Final = -1
"""Another coordinator became the leader; this one becomes a follower."""
LAST_REQUESTS_S: Final = 1.5
"""How long an open dashboard gets to learn of its job's end, and to fetch the logs and incidents."""


class Coordinator:
    """The components of a leading coordinator, constructed in dependency order.

    The constructor opens and replays the journal, and registers with `opened` what must be closed. `serve` then runs
    the server and the background tasks until `_stop` is called: after a signal, at the end of an embedded job, or
    because another coordinator has become the leader.
    """

    def __init__(
        self,
        config: CoordinatorConfig,
        listener: Listener,
        store: "PostgresStore | None",
        log: FilteringBoundLogger,
        opened: contextlib.ExitStack,
    ) -> None:
        self.config = config
        self.listener = listener
        self.store = store
        self.log = log
        self.code = 0
        self._shutdown_task: asyncio.Task[None] | None = None
        self.state_dir = config.state_dir

        self.journal = Journal(store or SqliteStore(RunFolder(self.state_dir).journal, exclusive=bool(config.embedded)))
        opened.callback(self.journal.close)
        self.file_writer = FileWriter(log)
        opened.callback(self.file_writer.close)

        clock = MachineClock()
        self.cluster = Cluster(
            self.journal,
            self.file_writer,
            clock,
            SilenceClock(),
            log,
            PeerKeys(listener.token.encode()),
            # Only jobs that share a cluster have their resources counted. An embedded job takes whole nodes.
            counted=config.embedded is None,
        )

        if config.embedded:
            begin_embedded(self.cluster, RunFolder(self.state_dir))
        # Replay the journal, and let the state machines' clock continue from its last event.
        rebuild(self.cluster, self.journal)
        self.cluster.clock.continue_from(self.journal.last_event_at)

        self.commands = Commands(self.cluster, embedded=config.embedded is not None)
        self.change_feed = ChangeFeed()
        """Tells the dashboard's streams which jobs have changed."""
        self.gateway = Gateway(self.commands, listener.keys, listener.host, config.open_paths, listener.aliases)
        """Authenticates and routes requests. It serves agents before the slow FastAPI application is mounted."""
        self._api = ApiLoader(self.gateway, self.commands, self.change_feed, log, is_guest=config.is_guest)
        self._server = listener.create_server(self.gateway)

    async def serve(self, routers: RouterFactories) -> int:
        """Serve until stopped, flush the run files, and return the exit code.

        1. `run_cluster` starts the journal's writer and the periodic checks, and submits or resumes an embedded job.
        2. The server starts, and the gateway serves agents at once. The full API is *mounted* behind the gateway: now
           in a standalone coordinator, and at the first request for it in an embedded one.
        3. `_announce` writes the address to coordinator.json.
        4. `_stop` sets the exit code and tells the server to exit, which ends `await serving`.
        """
        # Feed the cluster's changes to the dashboard.
        self.cluster.on_job_changed = self.change_feed.mark_changed
        self.cluster.on_forgotten.append(self.change_feed.forget)

        embedded_run = RunFolder(self.state_dir) if self.config.embedded else None
        async with (
            run_cluster(self.cluster, self.journal, embedded_run, self._lead_lost),
            run_notifier(self.cluster, embedded=embedded_run is not None),
        ):
            for job in self.cluster.jobs:
                self.change_feed.mark_changed(job)

            tasks = [asyncio.create_task(self._announce())]
            if embedded_run:
                tasks.append(asyncio.create_task(self._close_when_over()))
                tasks.append(asyncio.create_task(self._restore_files()))

            serving = asyncio.create_task(self._server.serve_until_stopped())
            if embedded_run:
                tasks.append(asyncio.create_task(self._api.mount_when_wanted(routers)))
            else:
                await self._api.mount(routers)

            try:
                await serving
            finally:
                for task in tasks:
                    task.cancel()
            for link in list(self.cluster.agent_links.values()):
                link.close("the coordinator is shutting down")

        # Write the data of each job's charts, and then wait up to 5 s for all queued files to reach the disk.
        for record in self.cluster.jobs.values():
            record.chart_series.save(self.cluster.clock.now(), over=True)
        self.cluster.write_queue.finish()
        await asyncio.to_thread(self.file_writer.drain, 5.0)
        return self.code or self._final_exit_code()

    def _final_exit_code(self) -> int:
        """Return 0, or OVER_UNWRITTEN if the embedded job's final verdict did not reach the disk."""
        written = [job.run_files.read_verdict().get("state") in FINAL for job in self.cluster.jobs.values()]
        return 0 if self.config.embedded is None or all(written) else OVER_UNWRITTEN

    async def _announce(self) -> None:
        """Publish our address once serving. If the disk is full, clients that know the port can still connect."""
        await self._server.ready_event.wait()
        # An embedded coordinator announces itself without the full API, because its job is waiting to launch.
        if self.config.embedded is None:
            await self.gateway.api_mounted.wait()

        address = self.listener.address
        if self.store is not None:
            # The journal is in PostgreSQL, where the followers look up the leader's address.
            self.store.set_published_address(address, fingerprint_token(self.listener.token))
        announcement = {"address": address, "pid": os.getpid()}
        path = RunFolder(self.state_dir).coordinator_address_file
        try:
            await asyncio.to_thread(write_json, path, stamp(announcement))
        except OSError as error:
            self.log.warning("coordinator.json cannot be written", why=str(error))
        self.log.info("serving", address=address, why="started", jobs=len(self.cluster.jobs))

    async def _restore_files(self) -> None:
        """If the run directory is deleted, write our files again once the supervisor has restored the token."""
        folder = RunFolder(self.state_dir)
        watch = deleted_files.DeletionWatch(folder.root)
        states: list[str] = []

        def is_restorable() -> bool:
            return watch.is_deleted(folder.journal, time.monotonic()) and os.access(folder.token, os.F_OK)

        while True:
            await asyncio.sleep(deleted_files.CHECK_S)
            # On shared storage, the checks become rarer over time. But scripts tend to clear folders when they start
            # or end, so return to frequent checks whenever the job's state changes.
            previous_states = states
            states = [job.state.state for job in self.cluster.jobs.values()]
            if states != previous_states:
                watch.reset_check_interval()

            if watch.is_due(time.monotonic()) and await asyncio.to_thread(is_restorable):
                watch.restore_own_log()
                self.log.warning("restoring the run directory", why="it was deleted")
                self.journal.restore_file()
                await self._announce()
                for job in self.cluster.jobs.values():
                    job.run_files.restore(job.spec, job.state.incidents)

    # --- the ways to stop

    def _lead_lost(self, why: str) -> None:
        self.log.warning("leadership lost", why=why)
        self._stop(LEAD_LOST)

    async def _close_when_over(self) -> None:
        await self._server.ready_event.wait()  # the launching command must get to see the job
        job = await close_when_over(self.cluster, self.config.linger_s)
        self.log.info("exiting", job=job, why="the job has finished")
        self._stop(0)

    def listen_to_signals(self) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self.on_signal, number)
        self.listener.install_signal_handlers(loop)
        loop.set_exception_handler(self._on_loop_error)

    def on_signal(self, number: signal.Signals) -> None:
        # A scheduler that cancels a job sends SIGTERM to all its processes, but the ranks need us while they save.
        # So either ignore the signal, if we were started with --outlast-term, or wait for those saves.
        if number == signal.SIGTERM and self.config.outlasts_term:
            self.log.info("SIGTERM ignored", why="waiting for the job to stop first")
            return
        if number == signal.SIGTERM and running_jobs(self.cluster):
            self._shutdown_task = self._shutdown_task or asyncio.create_task(self._stop_after_saves())
            return
        if self.config.embedded and not self.cluster.unfinished_jobs and self.change_feed.has_readers:
            self.log.info("shutting down after the dashboard's last requests", why=number.name)
            asyncio.get_running_loop().call_later(LAST_REQUESTS_S, self._stop, STOPPED_BY_SIGNAL)
            return
        self.log.info("shutting down; jobs keep running", why=number.name)
        self._stop(STOPPED_BY_SIGNAL)

    async def _stop_after_saves(self) -> None:
        self.log.info("shutting down once stopping jobs have saved; other jobs keep running", why="SIGTERM")
        await wait_for_final_saves(self.cluster)
        if self.config.embedded and not self.cluster.unfinished_jobs:
            return  # our only job has finished, so `_close_when_over` releases the agents and exits normally
        self._stop(STOPPED_BY_SIGNAL)

    def _on_loop_error(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        self.log.error("internal error", why=str(context.get("message")), exc_info=context.get("exception"))

    def _stop(self, code: int) -> None:
        if not self._server.should_exit:
            self.code = code
            self.change_feed.close()
            self._server.should_exit = True
