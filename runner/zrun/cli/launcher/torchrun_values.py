"""Works out what torchrun would tell the ranks of a command: the store's address and port, the role and the run id."""

import re
import socket
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from signal import Signals
from typing import Final

from msgspec.structs import replace

from zrun.cli.output import console
from zrun.core import env
from zrun.launch.rendezvous import DEFAULT_PORTS, Rendezvous, local_addresses, split_endpoint
from zrun.spec.job import JobSpec, Torchrun
from zrun.spec.launchers import installed_torchrun
from zrun.spec.launchers.torchrun import read_integer

OPTIONS: Final = (
    "role",
    "rdzv-id",
    "rdzv-backend",
    "rdzv-endpoint",
    "node-rank",
    "master-addr",
    "master-port",
    "local-addr",
    "signals-to-handle",
)
_LOOPBACK: Final = "127.0.0.1"


def resolve(base: Torchrun, options: Mapping[str, str], node_rendezvous: Rendezvous | None, spec: JobSpec) -> Torchrun:
    """Return `base` with the values for these options. `node_rendezvous` is None on one node. Raises Wrong.

    The ranks' MASTER_ADDR and MASTER_PORT are:

        several nodes, a static rendezvous and a fixed size   as given; the job fails if the port is taken
        several nodes otherwise                               chosen by zrun
        one node, standalone or c10d                          this machine, and a free port
        one node, static                                      as given; a taken port is replaced unless the job names it
    """
    is_static = options.get("rdzv-backend", "static") == "static"
    has_port = bool(options.get("rdzv-endpoint")) or "master-port" in options
    # Given no port on a single node, a newer torchrun acts as if --standalone had been given.
    is_static_without_port = not node_rendezvous and is_static and not has_port
    standalone = "standalone" in options or (is_static_without_port and not _has_default_port())
    values = replace(
        base,
        role=options.get("role", "default"),
        run_id="" if standalone else options.get("rdzv-id", "none"),
        max_restarts=read_integer("--max-restarts", options.get("max-restarts", "0")),
        host=socket.gethostname(),
        signals=_read_signals(options["signals-to-handle"]) if "signals-to-handle" in options else base.signals,
    )

    if node_rendezvous is not None:
        # An elastic job keeps the rendezvous port open for nodes that join later, so it cannot be the MASTER_PORT.
        uses_given_port = is_static and spec.nodes_min == spec.nodes_max
        if uses_given_port:
            return replace(values, address=node_rendezvous.host, port=node_rendezvous.port, port_required=True)
        return values
    if standalone or not is_static:
        return replace(values, address=_local_or_loopback(options.get("local-addr") or socket.getfqdn()))

    if endpoint := options.get("rdzv-endpoint"):
        host, port = split_endpoint(endpoint, DEFAULT_PORTS["static"])
    else:
        host = options.get("master-addr", _LOOPBACK).strip("[]")
        port = read_integer("--master-port", options.get("master-port", str(DEFAULT_PORTS["static"])), 65535)
    return replace(
        values, address=_local_or_loopback(host), port=port, port_required=bool(port) and _job_mentions_port(spec, port)
    )


def _read_signals(text: str) -> tuple[str, ...]:
    """Turn "SIGTERM,SIGUSR1" into ("USR1",). SIGINT and SIGTERM are left out, because zrun always handles them.

    Like torchrun, this skips with a warning any word that is not a catchable signal.
    """
    names = []
    for word in filter(None, map(str.strip, text.split(","))):
        if word not in Signals.__members__ or word in {"SIGKILL", "SIGSTOP", "SIGCHLD"}:
            console.say(f"zrun: warning: --signals-to-handle: {word} cannot be handled; use names such as SIGUSR1")
        elif word not in {"SIGINT", "SIGTERM"}:
            names.append(word.removeprefix("SIG"))
    return tuple(names)


def _has_default_port() -> bool:
    """Whether the installed torchrun uses 29500 on one node. Newer ones behave as with --standalone."""
    source = installed_torchrun.read_source()
    return bool(source) and "args.master_port is None" not in source


def _local_or_loopback(host: str) -> str:
    """Return `host` if it is this machine, and otherwise the loopback address.

    The store of a single-node job runs here, so ranks that looked for it on another machine would wait forever.
    """
    return host if local_addresses(host) else _LOOPBACK


def _job_mentions_port(spec: JobSpec, port: int) -> bool:
    """Return whether the port's number appears in the job's command, variables or script.

    Such a script may ignore MASTER_PORT, as with init_method="tcp://localhost:29500". If that port is taken, choosing
    another would not help: the ranks would still connect to the job that holds it.
    """
    texts = [*spec.run, *spec.env.values(), *(value for value in env.snapshot().values() if "://" in value)]
    with suppress(OSError, ValueError), Path(spec.workdir, spec.run[0]).open(errors="replace") as script:
        texts.append(script.read(1 << 20))
    return any(re.search(rf"(?<!\d){port}(?!\d)", text) for text in texts)
