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
import signal
from dataclasses import replace
from functools import partial

import uvloop
from structlog.typing import FilteringBoundLogger

from zrun.coordinator.api.loading import RouterFactories
from zrun.coordinator.config import CoordinatorConfig
from zrun.coordinator.leader import LEAD_LOST, STOPPED_BY_SIGNAL, Coordinator
from zrun.coordinator.logger import create_logger, wrap_logger
from zrun.coordinator.server.http import Listener
from zrun.core import env
from zrun.core.auth.exposed_token import close_token
from zrun.core.errors import LaunchError, UsageError
from zrun.core.host.private_files import make_folder
from zrun.core.ipc.guest_server import Guest, GuestServer
from zrun.core.run_dir import RunFolder
from zrun.formats.logs.process_log import BackgroundLogger


def run_coordinator(config: CoordinatorConfig, routers: RouterFactories = ()) -> int:
    """Serve until the embedded job finishes (returns 0) or a signal arrives (STOPPED_BY_SIGNAL).

    Raises ZrunError with a user-facing message if startup fails.
    """
    if config.journal:  # the URL of a PostgreSQL database; without one, the journal is in SQLite
        _require_postgres_extra()
    log = create_logger()
    try:
        make_folder(config.state_dir)
        if config.embedded:
            _close_token(RunFolder(config.state_dir), log)
        token = RunFolder(config.state_dir).token
        listener = Listener(
            config.host,
            config.port,
            token,
            config.tls,
            log,
            plain_http=config.plain_http,
            aliases=config.aliases,
            is_of_run=config.embedded is not None,
        )
        with contextlib.closing(listener):
            # A coordinator that has lost the lead becomes a follower, and may lead again later.
            while True:
                code = _lead_once(config, listener, log, routers)
                if code != LEAD_LOST:
                    return code
    except OSError as error:
        raise LaunchError(f"the coordinator cannot run: {error}") from error


def _close_token(folder: RunFolder, log: FilteringBoundLogger) -> None:
    if close_token(folder):
        log.warning("token exposed", why="other users could read it; the run's next launch replaces it")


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


async def _serve_process(coordinator: Coordinator, routers: RouterFactories) -> int:
    """Serve as the process's main coordinator, which handles the signals and, if it is embedded, accepts guests."""
    coordinator.listen_to_signals()
    if coordinator.config.embedded is None:
        return await coordinator.serve(routers)
    async with GuestServer(
        RunFolder(coordinator.state_dir), "coordinator", partial(_serve_guest, coordinator, routers)
    ):
        return await coordinator.serve(routers)


async def _serve_guest(host: Coordinator, routers: RouterFactories, guest: Guest) -> int:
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
        log = wrap_logger(output)
        _close_token(guest.folder, log)
        listener = Listener(
            config.host,
            config.port,
            guest.folder.token,
            None,
            log,
            plain_http=config.plain_http,
            aliases=config.aliases,
            is_of_run=True,
        )
        opened.callback(listener.close)
        return Coordinator(config, listener, None, log, opened)

    try:
        coordinator = await asyncio.to_thread(open_coordinator)  # the run directory may be slow
        guest.on_dismissal(partial(coordinator.on_signal, signal.SIGTERM))
        host.gateway.launch_gateways[guest.folder.job] = coordinator.gateway
        host.change_feed.end_current_streams()  # an open dashboard then reconnects, and finds the guest's job
        return await coordinator.serve(routers)
    finally:
        host.gateway.launch_gateways.pop(guest.folder.job, None)
        await asyncio.to_thread(opened.close)
