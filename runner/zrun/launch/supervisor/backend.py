"""Describes how a run's agents are started: locally, through a command such as srun, or over ssh.

The launcher writes this to reach.json in the run directory, and the supervisor reads it.
"""

import shlex
import socket
from collections.abc import Callable
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Final

from zrun.client.lookup import read_json
from zrun.core.errors import UsageError
from zrun.core.host import atomic_files
from zrun.core.interpreters import own_command
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder

LOOPBACK: Final = "127.0.0.1"


@dataclass(frozen=True, slots=True)
class Backend:
    """How to start a run's agents. `host` is the address on which the coordinator listens."""

    host: str = LOOPBACK
    agents: tuple[str, ...] = ()
    """A prefix such as srun that runs a command on every node. Empty for one local agent."""
    hosts: tuple[str, ...] = ()
    """Hosts on which to start agents over ssh instead."""
    term_stops: bool = False
    """The run is under Slurm, where SIGTERM may mean cancellation and is sent to all processes at once."""
    program: str = ""
    """The zrun command behind `agents`, if it is not this installation's, as in a container."""
    port: int = 0
    """The coordinator's fixed port, at which other nodes join by themselves."""
    node: str = ""
    """The local agent's name, if it is not the host's."""
    referral_port: int = 0
    """The port that other nodes know, if it is not the coordinator's; see agent/net/referral.py."""
    address: str = ""
    """The address that the coordinator publishes if it listens on all, instead of the host's name."""

    @property
    def is_slurm_job_file(self) -> bool:
        """Whether zrun calls srun itself, instead of running below it."""
        return self.term_stops and bool(self.agents)

    def agents_command(self, run_dir: str, zrun: Callable[..., list[str]]) -> list[str]:
        """Return the command that starts the agents. `zrun` builds the command line of a zrun subcommand."""
        if self.hosts:
            return [*own_command("zrun.launch.supervisor.ssh_agents"), run_dir, *self.hosts]

        arguments = ["agent", "--embedded", run_dir]
        if self.term_stops:
            arguments.append("--own-env")  # the ranks get their agent's environment, which Slurm has set for its node
        if self.node:
            arguments += ["--node", self.node]
        if self.referral_port:
            arguments += ["--refer", self.host, str(self.referral_port)]

        agent = [self.program, *arguments] if self.program else zrun(*arguments)
        # The supervisor cannot restart a single agent behind srun, so `--respawn` has each restart itself.
        return [*self.agents, *agent, "--respawn"] if self.agents else agent

    def coordinator_options(self) -> list[str]:
        options = ["--host", self.host, *(["--allow-host", self.address] if self.address else [])]
        if not self.host.startswith("127."):
            options.append("--plain-http")  # allows an address other than loopback without TLS
        if self.term_stops:
            options.append("--outlast-term")  # the coordinator ignores the SIGTERM that Slurm sends to every process
        return options


def backend_path(folder: RunFolder) -> Path:
    return folder.root / "reach.json"


def write(folder: RunFolder, backend: Backend) -> None:
    """Store the backend. Every launch rewrites it, because a run may resume somewhere else."""
    atomic_files.write_json(backend_path(folder), stamp(asdict(backend)))


def read(folder: RunFolder) -> Backend:
    """Read the stored backend. Another release may have written it, so fields may be unknown or missing."""
    stored = read_json(backend_path(folder))
    known = {field.name: stored[field.name] for field in fields(Backend) if field.name in stored}
    # JSON has turned the two tuples into lists.
    known |= {name: tuple(known.get(name, ())) for name in ("agents", "hosts")}
    return Backend(**known)


def command(text: str) -> tuple[str, ...]:
    """Split `--agents` into arguments. Raises UsageError for invalid shell quoting."""
    try:
        return tuple(shlex.split(text))
    except ValueError as error:
        hint = "for example --agents 'srun --kill-on-bad-exit=0'"
        raise UsageError(f"--agents {text!r} is not a valid command: {error}", hint) from error


def find_local_address(host: str) -> str:
    """Return the local address on the route to `host`, or loopback if there is no route. Sends no packets to it."""
    try:
        # Connecting a UDP socket only chooses a route, so the port (9) does not matter.
        family, kind, _, _, address = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)
            return str(probe.getsockname()[0])
    except OSError:
        return LOOPBACK
