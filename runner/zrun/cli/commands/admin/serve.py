"""`zrun coordinator` and `zrun agent`: check the options, and run that service in the foreground."""

import sys
from pathlib import Path

import click

from zrun.cli.launcher.respawn import respawn as keep_alive
from zrun.cli.options import FILE, FOLDER, parse_label
from zrun.client.address import parse_address
from zrun.core import env
from zrun.core.errors import UsageError
from zrun.core.garbage import long_lived_objects
from zrun.core.run_dir import RunFolder


@click.command()
@click.option(
    "--dir", "directory", type=FOLDER, help="Serve multiple jobs, storing the journal and token in this directory."
)
@click.option("--embedded", type=FOLDER, metavar="RUN_DIR", help="Serve only the job in this run directory.")
@click.option("--host", default="127.0.0.1", show_default=True, help="Address to listen on.")
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    default=0,
    show_default=True,
    help="Port to listen on; 0 picks a free port.",
)
@click.option(
    "--journal",
    metavar="URL",
    help=(
        "postgresql:// URL of a journal shared with other coordinators (default: ZRUN_JOURNAL, or a file under --dir)."
    ),
)
@click.option("--tls-cert", type=FILE, help="PEM file with the TLS certificate chain; reloaded on SIGHUP.")
@click.option("--tls-key", type=FILE, help="PEM file with the TLS private key.")
@click.option(
    "--plain-http", is_flag=True, help="Allow a non-loopback address without TLS. Use only on trusted networks."
)
@click.option(
    "--outlast-term", is_flag=True, help="Ignore SIGTERM, for schedulers that send it to every process of a job."
)
@click.option(
    "--allow-host",
    multiple=True,
    metavar="NAME",
    help="Also answer to this host name, such as a DNS alias; repeatable.",
)
def coordinator(
    directory: Path | None,
    embedded: Path | None,
    host: str,
    port: int,
    journal: str | None,
    tls_cert: Path | None,
    tls_key: Path | None,
    plain_http: bool,
    outlast_term: bool,
    allow_host: tuple[str, ...],
) -> int:
    """Run a coordinator. It writes its address to coordinator.json and its token to `token` in its directory."""
    if (directory is None) == (embedded is None):
        raise UsageError("specify either --dir DIR (multiple jobs) or --embedded RUN_DIR (one job)")
    if (tls_cert is None) != (tls_key is None):
        raise UsageError("--tls-cert and --tls-key must be used together")

    with long_lived_objects():
        _import_structlog()
        from zrun.coordinator.config import CoordinatorConfig
        from zrun.coordinator.leader import STOPPED_BY_SIGNAL
        from zrun.coordinator.main import run_coordinator
        from zrun.dashboard.pages import OPEN_PATHS, dashboard_router

    config = CoordinatorConfig(
        dir=directory,
        embedded=embedded,
        host=host,
        port=port,
        plain_http=plain_http,
        # An embedded coordinator keeps its journal in the run directory, even if ZRUN_JOURNAL is set.
        journal=(journal or env.get(env.JOURNAL)) if directory else "",
        open_paths=OPEN_PATHS,
        tls=(tls_cert, tls_key) if tls_cert and tls_key else None,
        outlasts_term=outlast_term,
        aliases=allow_host,
    )
    _watch_supervisor(embedded)
    code = run_coordinator(config, [dashboard_router])
    # A signal is the normal end of a standing coordinator. Only an embedded one's supervisor needs to know of it.
    return 0 if directory is not None and code == STOPPED_BY_SIGNAL else code


@click.command()
@click.option("--join", metavar="URL", help="The coordinator's address.")
@click.option("--token-file", type=FILE, help="File with the access token, or - for stdin (default: ZRUN_TOKEN_FILE).")
@click.option("--node", help="Node name (default: the Slurm node name, or the host name).")
@click.option("--embedded", type=FOLDER, metavar="RUN_DIR", help="Serve only the job in this run directory.")
@click.option(
    "--notice-file",
    type=FILE,
    help=(
        "File in which the platform reports, in one line, why it kills ranks, such as an eviction (default: "
        "ZRUN_NOTICE_FILE)."
    ),
)
@click.option(
    "--requeue", is_flag=True, help="Exit with 105 when asked to shut down, so that the scheduler starts a replacement."
)
@click.option(
    "--label",
    "labels",
    multiple=True,
    metavar="KEY=VALUE",
    help="Node label, matched by a job's placement.labels; repeatable.",
)
@click.option("--respawn", is_flag=True, help="Restart the agent if it crashes, for example under srun.")
@click.option("--own-env", is_flag=True, help="Give ranks this agent's environment instead of the submitter's.")
@click.option("--refer", type=(str, int), hidden=True, help="Refer clients at HOST PORT to the coordinator.")
def agent(
    join: str | None,
    token_file: Path | None,
    node: str | None,
    embedded: Path | None,
    notice_file: Path | None,
    labels: tuple[str, ...],
    respawn: bool,
    requeue: bool,
    own_env: bool,
    refer: tuple[str, int] | None,
) -> int:
    """Run an agent, which starts and monitors workers on this node until it receives SIGTERM."""
    if (join is None) == (embedded is None):
        raise UsageError("specify either --join URL (a remote coordinator) or --embedded RUN_DIR (one job)")
    if join is not None:
        for address in join.strip(" ,").split(","):  # an invalid address would be retried forever
            parse_address(address.strip(), ("http", "https", "ws", "wss"))

    stdin_token = sys.stdin.readline().strip() if token_file == Path("-") else ""
    token_path = None
    if not stdin_token:
        token_path = token_file or _path_from_variable(env.TOKEN_FILE)
    if join is not None and not stdin_token and token_path is None:
        raise UsageError(
            "a token is needed to join", "give --token-file FILE; `zrun token` prints a coordinator's token"
        )
    if token_path is not None and not token_path.is_file():
        raise UsageError(f"no token file {token_path}")

    if respawn:
        # This process stays as the parent, and runs the same command line without --respawn as its child.
        # --own-env shows that a scheduler has started it. The parent then also watches for the loss of the batch host.
        return keep_alive([word for word in sys.orig_argv if word != "--respawn"], embedded if own_env else None)
    with long_lived_objects():
        _import_structlog()
        from zrun.agent.config import AgentConfig
        from zrun.agent.main import run_agent

    notice = notice_file or _path_from_variable(env.NOTICE_FILE)
    config = AgentConfig(
        url=join,
        run_dir=embedded,
        token_file=token_path if join else None,
        given_token=stdin_token,
        node=node or env.get("SLURMD_NODENAME"),
        notice_file=notice,
        labels=dict(parse_label(text) for text in labels),
        alive_file=_path_from_variable(env.ALIVE_FILE),
        requeue=requeue,
        own_env=own_env,
        referral_address=refer,
    )
    _watch_supervisor(embedded)
    return run_agent(config)


def _path_from_variable(name: str) -> Path | None:
    path = env.get(name)
    return Path(path) if path else None


def _watch_supervisor(run_dir: Path | None) -> None:
    """If this service belongs to one run, have it replace that run's supervisor should it die."""
    if run_dir is not None:
        from zrun.launch.supervisor.replacement import SupervisorWatch

        SupervisorWatch(RunFolder(run_dir.absolute())).start()


def _import_structlog() -> None:
    """Import structlog without rich and greenlet, which it would load for features that JSON logs do not use."""
    hidden = {"rich", "greenlet"} - sys.modules.keys()
    # An import of a name that maps to None fails.
    sys.modules.update(dict.fromkeys(hidden))  # type: ignore[arg-type]
    try:
        import structlog  # noqa: F401
    finally:
        for name in hidden:
            del sys.modules[name]
