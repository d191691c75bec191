"""The coordinator process: opens and replays the journal, then serves agents and clients.

`run_coordinator` is the entry point. A `Coordinator` runs in one of three ways:

- *Standalone*, it serves many jobs. If several share a PostgreSQL journal, one *leads* and the others *follow*,
  which means that they wait to take over.
- *Embedded*, it is started by a launch, serves that one job, and ends with it.
- As a *guest*, it runs inside the process of an embedded coordinator, its *host*. If the host's job is a command such
  as a shell script, each torchrun in that script gets a guest, so that it needs no process of its own.

SIGINT and SIGTERM exit with STOPPED_BY_SIGNAL while jobs keep running; SIGTERM first lets stopping jobs save. SIGHUP
reloads the token and certificate.
"""

import asyncio
import contextlib
import gc
import importlib.util
import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import structlog
import uvloop
from starlette.types import ASGIApp
from structlog.typing import FilteringBoundLogger, Processor

from zrun.coordinator.api.errors import error_response
from zrun.coordinator.api.gateway import Gateway
from zrun.coordinator.api.stream import ChangeFeed
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.commands import Commands
from zrun.coordinator.embedded import begin_embedded, close_when_over
from zrun.coordinator.jobs.clock import MachineClock, SilenceClock
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.jobs.writer import FileWriter
from zrun.coordinator.journal.log import Journal
from zrun.coordinator.journal.store import SqliteStore
from zrun.coordinator.loop import run_cluster
from zrun.coordinator.nodes.orders import PeerKeys
from zrun.coordinator.notifier import run_notifier
from zrun.coordinator.recovery import rebuild
from zrun.coordinator.server.http import Listener, fingerprint_token
from zrun.core import env
from zrun.core.errors import LaunchError, UsageError
from zrun.core.garbage import long_lived_objects
from zrun.core.host import deleted_files
from zrun.core.host.atomic_files import write_json
from zrun.core.host.private_files import make_folder
from zrun.core.ipc.guest_server import Guest, GuestServer
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, OVER_UNWRITTEN
from zrun.decisions.job.commands import GUARD_S
from zrun.decisions.transitions import ACTIVE_STAGES, LEAVING
from zrun.formats.logs.process_log import BackgroundLogger, Renderer

if TYPE_CHECKING:
    from fastapi import APIRouter

    from zrun.coordinator.journal.postgres import PostgresStore

STOPPED_BY_SIGNAL: Final = 7
"""Exit code after SIGINT or SIGTERM: jobs are unfinished, so a supervisor restarts the coordinator.

Otherwise 0 means that the embedded job finished (OVER_UNWRITTEN if its verdict could not be written), and 1 that
startup failed.
"""
LEAD_LOST: Final = -1
"""Another coordinator became the leader; this one becomes a follower."""
_IMPORT_SWITCH_INTERVAL_S: Final = 0.0002
"""Python's thread switch interval while a thread imports the API.

With the default, the event loop would wait 5 ms for the GIL after each system call.
"""

RouterFactories = Sequence[Callable[[], "APIRouter"]]
NOTICE_S: Final = 3.0
"""After SIGTERM, how long to wait for agents to report that they were signalled too."""
_FINAL_SAVE_POLL_S: Final = 0.05


@dataclass(frozen=True, slots=True)
class CoordinatorConfig:
    """Exactly one of `dir` (many jobs) and `embedded` (the run folder of one) is set."""

    dir: Path | None = None
    embedded: Path | None = None
    host: str = "127.0.0.1"
    port: int = 0
    plain_http: bool = False
    """Listen beyond this machine without TLS."""
    journal: str = ""
    """Address of a PostgreSQL database that several coordinators share; else journal.db."""
    tls: tuple[Path, Path] | None = None
    """Files with the certificate and its key."""
    outlasts_term: bool = False
    """Ignore SIGTERM. Cancelling a job signals all its processes, but ranks need the coordinator while saving."""
    linger_s: float = 3.0
    """How long an embedded coordinator still answers clients after its job has finished."""
    open_paths: frozenset[str] = field(default_factory=frozenset)
    """Paths that need no token: the login page's own files."""
    aliases: tuple[str, ...] = ()
    """Further names to accept in the Host header."""
    is_guest: bool = False
    """A guest ends before its process does, so its objects must not be exempted from garbage collection."""

    @property
    def home(self) -> Path:
        """The directory of journal.db, token and coordinator.json."""
        home = self.embedded or self.dir
        if home is None or (self.embedded and self.dir):
            raise UsageError("a coordinator needs either --dir or --embedded")
        return home.absolute()


def run_coordinator(config: CoordinatorConfig, routers: RouterFactories = ()) -> int:
    """Serve until the embedded job finishes (returns 0) or a signal arrives (STOPPED_BY_SIGNAL).

    Raises ZrunError with a user-facing message if startup fails.
    """
    if config.journal:
        _require_postgres_extra()
    log = create_logger()
    try:
        make_folder(config.home)
        token = RunFolder(config.home).token
        listener = Listener(
            config.host, config.port, token, config.tls, log, plain_http=config.plain_http, aliases=config.aliases
        )
        with contextlib.closing(listener):
            while True:
                code = _lead_once(config, listener, log, routers)
                if code != LEAD_LOST:
                    return code
    except OSError as error:
        raise LaunchError(f"the coordinator cannot run: {error}") from error


def _require_postgres_extra() -> None:
    for package in ("sqlalchemy", "psycopg"):
        if importlib.util.find_spec(package) is None:
            raise UsageError(
                f"a journal in PostgreSQL needs {package}, which is not installed",
                "install zrun's extra for it: pip install '.[postgres]' in a clone",
            )


def _lead_once(
    config: CoordinatorConfig, listener: Listener, log: FilteringBoundLogger, routers: RouterFactories
) -> int:
    """Serve one term as leader. With a shared journal, first wait as a follower."""
    with contextlib.ExitStack() as opened, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        store = None
        if config.journal:
            from zrun.coordinator.follower import follow_leader
            from zrun.coordinator.journal.postgres import PostgresStore

            store = PostgresStore(config.journal)
            if not runner.run(follow_leader(store, listener, log)):
                store.close()
                return STOPPED_BY_SIGNAL

        coordinator = Coordinator(config, listener, store, log, opened)
        # Ten thousand connections hold millions of long-lived objects. Scanning them repeatedly for garbage
        # took half of the time.
        gc.freeze()
        gc.set_threshold(50_000, 20, 100)
        return runner.run(_serve_process(coordinator, routers))


async def _serve_process(coordinator: "Coordinator", routers: RouterFactories) -> int:
    """Serve as the process's main coordinator, which handles the signals and, if it is embedded, accepts guests."""
    coordinator.listen_to_signals()
    if coordinator.config.embedded is None:
        return await coordinator.serve(routers)
    async with GuestServer(RunFolder(coordinator.home), "coordinator", partial(_serve_guest, coordinator, routers)):
        return await coordinator.serve(routers)


async def _serve_guest(host: "Coordinator", routers: RouterFactories, guest: Guest) -> int:
    """Run a coordinator with the launch's own journal, token, port and log. The host's address shows its job too."""
    config = CoordinatorConfig(
        embedded=guest.folder.root, port=guest.port, open_paths=host.config.open_paths, is_guest=True
    )
    # Under Slurm, listen where the host does, so that a login node can reach the guest too.
    if env.get("SLURMD_NODENAME"):
        config = replace(config, host=host.config.host, plain_http=host.config.plain_http, aliases=host.config.aliases)
    opened = contextlib.ExitStack()

    def open_coordinator() -> Coordinator:
        output = opened.enter_context(contextlib.closing(BackgroundLogger(guest.log)))
        log = _wrap_logger(output)
        listener = Listener(
            config.host,
            config.port,
            guest.folder.token,
            None,
            log,
            plain_http=config.plain_http,
            aliases=config.aliases,
        )
        opened.callback(listener.close)
        return Coordinator(config, listener, None, log, opened)

    try:
        coordinator = await asyncio.to_thread(open_coordinator)  # the run directory may be slow
        guest.on_dismissal(partial(coordinator.on_signal, signal.SIGTERM))
        host.gateway.launches[guest.folder.job] = coordinator.gateway
        host.changes.interrupt()  # an open page then finds the launch
        return await coordinator.serve(routers)
    finally:
        host.gateway.launches.pop(guest.folder.job, None)
        await asyncio.to_thread(opened.close)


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
        self.home = config.home

        self.journal = Journal(store or SqliteStore(RunFolder(self.home).journal, exclusive=bool(config.embedded)))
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
            begin_embedded(self.cluster, RunFolder(self.home))
        # Replay the journal, and let the state machines' clock continue from its last event.
        rebuild(self.cluster, self.journal)
        self.cluster.clock.restart(self.journal.last_at)

        self.commands = Commands(self.cluster, embedded=config.embedded is not None)
        self.changes = ChangeFeed()
        """Tells the dashboard's streams which jobs have changed."""
        self.gateway = Gateway(self.commands, listener.keys, listener.host, config.open_paths, listener.aliases)
        """Authenticates and routes requests. It serves agents before the slow FastAPI application is mounted."""
        self._server = listener.server(self.gateway)

    async def serve(self, routers: RouterFactories) -> int:
        """Serve until stopped, flush the run files, and return the exit code.

        1. `run_cluster` starts the journal's writer and the periodic checks, and submits or resumes an embedded job.
        2. The server starts, and the gateway serves agents at once. The full API is *mounted* behind the gateway: now
           in a standalone coordinator, and at the first request for it in an embedded one.
        3. `_announce` writes the address to coordinator.json.
        4. `_stop` sets the exit code and tells the server to exit, which ends `await serving`.
        """
        # Feed the cluster's changes to the dashboard. `touch` marks a job as changed.
        self.cluster.changed = self.changes.touch
        self.cluster.on_forgotten.append(self.changes.forget)

        embedded_run = RunFolder(self.home) if self.config.embedded else None
        async with (
            run_cluster(self.cluster, self.journal, embedded_run, self._lead_lost),
            run_notifier(self.cluster, embedded=embedded_run is not None),
        ):
            for job in self.cluster.jobs:
                self.changes.touch(job)

            tasks = [asyncio.create_task(self._announce())]
            if embedded_run:
                tasks.append(asyncio.create_task(self._close_when_over()))
                tasks.append(asyncio.create_task(self._restore_files()))

            serving = asyncio.create_task(self._server.serve_until_stopped())
            if embedded_run:
                tasks.append(asyncio.create_task(self._mount_api_when_wanted(self.gateway, routers)))
            else:
                await self._mount_api(self.gateway, routers)

            try:
                await serving
            finally:
                for task in tasks:
                    task.cancel()
            for link in list(self.cluster.links.values()):
                link.close("the coordinator is shutting down")

        # Write the data of each job's charts, and then wait up to 5 s for all queued files to reach the disk.
        for record in self.cluster.jobs.values():
            record.series.save(self.cluster.clock.now(), over=True)
        self.cluster.write_queue.finish()
        await asyncio.to_thread(self.file_writer.drain, 5.0)
        return self.code or self._final_exit_code()

    async def _mount_api_when_wanted(self, gateway: Gateway, routers: RouterFactories) -> None:
        """Load the full API at the first request for it, which most embedded jobs never make.

        By then, someone may have changed the installed packages. If the import fails, every such request gets an error.
        """
        await gateway.wanted.wait()
        try:
            await self._mount_api(gateway, routers)
        except Exception as error:  # the job goes on without it
            why = f"{type(error).__name__}: {error}"
            self.log.exception("the API cannot be loaded", why=why)
            hint = f"repair zrun's installation, then `kill -KILL {os.getpid()}` on its host; the job keeps running"
            gateway.mount(error_response(500, f"the coordinator cannot load its API ({why})", hint))

    async def _mount_api(self, gateway: Gateway, routers: RouterFactories) -> None:
        """Import and build the HTTP routes in a thread. They take as long as the rest of the start-up."""

        def build() -> ASGIApp:
            from zrun.coordinator.api.app import create_api

            return create_api(gateway, self.commands, self.changes, [make() for make in routers])

        interval_s = sys.getswitchinterval()
        sys.setswitchinterval(_IMPORT_SWITCH_INTERVAL_S)
        try:
            # `long_lived_objects` spares the garbage collector from scanning what the imports create.
            with contextlib.nullcontext() if self.config.is_guest else long_lived_objects():
                gateway.mount(await asyncio.to_thread(build))
        finally:
            sys.setswitchinterval(interval_s)

    def _final_exit_code(self) -> int:
        """Return 0, or OVER_UNWRITTEN if the embedded job's final verdict did not reach the disk."""
        written = [job.run_files.read_verdict().get("state") in FINAL for job in self.cluster.jobs.values()]
        return 0 if self.config.embedded is None or all(written) else OVER_UNWRITTEN

    async def _announce(self) -> None:
        """Publish our address once serving. If the disk is full, clients that know the port can still connect."""
        await self._server.up.wait()
        # An embedded coordinator announces itself without the full API, because its job is waiting to launch.
        if self.config.embedded is None:
            await self.gateway.mounted.wait()

        address = self.listener.address
        if self.store is not None:
            self.store.serving(address, fingerprint_token(self.listener.token))
        announcement = {"address": address, "pid": os.getpid()}
        path = RunFolder(self.home).coordinator
        try:
            await asyncio.to_thread(write_json, path, announcement)
        except OSError as error:
            self.log.warning("coordinator.json cannot be written", why=str(error))
        self.log.info("serving", address=address, why="started", jobs=len(self.cluster.jobs))

    async def _restore_files(self) -> None:
        """If the run directory is deleted, write our files again once the supervisor has restored the token."""
        folder = RunFolder(self.home)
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
                watch.hurry()

            if watch.is_due(time.monotonic()) and await asyncio.to_thread(is_restorable):
                watch.restore_own_log()
                self.log.warning("restoring the run directory", why="it was deleted")
                self.journal.restore_file()
                await self._announce()
                for job in self.cluster.jobs.values():
                    job.run_files.restore(job.spec, job.state.incidents)

    def _lead_lost(self, why: str) -> None:
        self.log.warning("leadership lost", why=why)
        self._stop(LEAD_LOST)

    async def _close_when_over(self) -> None:
        await self._server.up.wait()  # the launching command must get to see the job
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
        if number == signal.SIGTERM and self.config.outlasts_term:
            self.log.info("SIGTERM ignored", why="waiting for the job to stop first")
            return
        if number == signal.SIGTERM and running_jobs(self.cluster):
            self._shutdown_task = self._shutdown_task or asyncio.create_task(self._stop_after_saves())
            return
        self.log.info("shutting down; jobs keep running", why=number.name)
        self._stop(STOPPED_BY_SIGNAL)

    async def _stop_after_saves(self) -> None:
        self.log.info("shutting down once stopping jobs have saved; other jobs keep running", why="SIGTERM")
        await wait_for_final_saves(self.cluster)
        if self.config.embedded and not self.cluster.live:
            return  # our only job has finished, so `_close_when_over` releases the agents and exits normally
        self._stop(STOPPED_BY_SIGNAL)

    def _on_loop_error(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        self.log.error("internal error", why=str(context.get("message")), exc_info=context.get("exception"))

    def _stop(self, code: int) -> None:
        if not self._server.should_exit:
            self.code = code
            self.changes.close()
            self._server.should_exit = True


# --- logging


def create_logger() -> FilteringBoundLogger:
    """Create the JSON-lines logger on stderr (see `formats.logs.process_log`) and route library errors to it."""
    log = _wrap_logger(BackgroundLogger(sys.stderr))
    logging.basicConfig(handlers=[_LibraryLogHandler(log)])
    return log


def _wrap_logger(output: BackgroundLogger) -> FilteringBoundLogger:
    processors: list[Processor] = [structlog.processors.format_exc_info, Renderer("coordinator")]
    log: FilteringBoundLogger = structlog.wrap_logger(output, processors=processors)
    return log


class _LibraryLogHandler(logging.Handler):
    """Forwards library errors only. uvicorn warns on every malformed request, which would let anyone flood the log."""

    def __init__(self, log: FilteringBoundLogger) -> None:
        super().__init__(logging.ERROR)
        self._log = log

    def emit(self, record: logging.LogRecord) -> None:
        self._log.error("library error", why=record.getMessage(), library=record.name, exc_info=record.exc_info)


# --- waiting for saves after SIGTERM


def running_jobs(cluster: ClusterState) -> list[JobRecord]:
    """Return the jobs that have ranks or the writer of a snapshot on a connected node."""
    return [
        job
        for job in cluster.live.values()
        if (job.state.stage in ACTIVE_STAGES or job.state.persisting is not None)
        and job.state.current is not None
        and any(node in cluster.links for node in job.state.current.nodes)
    ]


async def wait_for_final_saves(cluster: ClusterState) -> None:
    """Return once no job is stopping or about to, or when the longest grace period has passed.

    Jobs need the coordinator to agree on a final step, and a scheduler signals it and the agents in any order.
    """
    began = cluster.silence.now  # this clock skips our own stalls, during which reports wait unread
    while jobs := running_jobs(cluster):
        saving = [job for job in jobs if job.state.stage in LEAVING or job.state.persisting is not None]
        graces = [max(job.spec.preempt.grace_s, job.spec.stop_grace_s) for job in saving]
        # Without a saving job, wait only for the agents' notice. Otherwise add the longest grace and a margin.
        if cluster.silence.now - began >= NOTICE_S + (max(graces) + GUARD_S if graces else 0.0):
            return
        await asyncio.sleep(_FINAL_SAVE_POLL_S)
