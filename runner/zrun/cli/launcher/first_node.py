"""Finds the first node's job from another node, which knows only torchrun's endpoint.

The first node's coordinator answers at that endpoint, but needs a token. This node tries the token in its environment,
and those in the run directories that it can see. It then checks that both nodes were given the same job.
"""

import ipaddress
import math
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from ruamel.yaml import YAML

from zrun.cli.output import console
from zrun.client.http import Client
from zrun.client.lookup import read_token, token_from_env
from zrun.client.stored import read_state
from zrun.core.errors import NotAllowedError, UnreachableError, UsageError, ZrunError
from zrun.core.host import atomic_files
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.core.storage import reads
from zrun.launch import node_access, runs
from zrun.launch.observer import RunObserver
from zrun.launch.rendezvous import ANY_ADDRESS, ID_LABEL, Rendezvous, resolve
from zrun.launch.supervisor import backend
from zrun.spec.field_types import units
from zrun.spec.job import JobSpec

_RETRY_S: Final = 0.5
_EXPLAIN_S: Final = 30.0
"""A node that has waited this long for the first node says what it has tried."""
_LONGEST_ANSWER: Final = 600
"""How many characters of the failed connections' errors a message quotes."""


class _LockedOutError(NotAllowedError):
    """The first node answers, but accepts none of the tokens that this node can find."""

    def __init__(self, address: str, runs_dir: Path) -> None:
        why = f"no token for the job at {address} in {runs_dir} or the environment"
        super().__init__(why, node_access.advise_on_token(runs_dir))
        self.address = address


def is_shared(folder: RunFolder) -> bool:
    """Whether this is the first node's own run directory, on shared storage. Only that node writes spec.json."""
    return reads.exists(folder.spec_json)


@dataclass(frozen=True, slots=True)
class FirstNodeJob:
    """The first node's job, and how to reach its coordinator."""

    id: str
    address: str
    token: str
    run_dir: Path
    submitted_at: str | None
    """This changes if the first node loses its run directory, and so begins a new journal."""

    def publish_coordinator(self, *folders: RunFolder) -> None:
        """Say where the coordinator is, except in the first node's own run directory."""
        for folder in folders:
            if not is_shared(folder):
                atomic_files.write_bytes(folder.token, self.token.encode())
                atomic_files.write_json(folder.coordinator_address_file, stamp({"address": self.address}))

    def is_live(self) -> bool:
        with suppress(ZrunError), Client(self.address, self.token) as client:
            return any(job["job"] == self.id and job["state"] not in FINAL for job in client.jobs())
        return False


def wait_for_job(
    spec: JobSpec, rendezvous: Rendezvous, runs_dir: Path, node: str, observer: RunObserver
) -> FirstNodeJob | None:
    """Return the first node's job once it is live.

    Return None if the first node *passes over* this launch: it skips one that an earlier run has finished.
    """
    deadline = time.monotonic() + rendezvous.timeout_s
    locked_out_at = None
    explain_at = time.monotonic() + _EXPLAIN_S
    while not observer.is_passed_over():
        answers: list[str] = []
        try:
            if job := find_job(spec, rendezvous, runs_dir, answers.append):
                return None if observer.is_passed_over() else job  # it may be the job of the next launch
            locked_out_at = None
        except _LockedOutError as error:
            answers.append(str(error))
            # The token may not be visible on shared storage yet, so keep trying for a while.
            locked_out_at = locked_out_at or time.monotonic()
            if time.monotonic() >= min(deadline, locked_out_at + node_access.token_wait_s(runs_dir)):
                with Client(error.address, "") as client:
                    node_access.report_locked_out(client, spec.name, node)
                raise

        # A node that is locked out gives up above instead, with the more exact error.
        if locked_out_at is None and time.monotonic() >= deadline:
            raise UnreachableError(
                f"no job started at {rendezvous.host}:{rendezvous.port} within {rendezvous.timeout_s} s: "
                + console.one_line("; ".join(answers), _LONGEST_ANSWER),
                "run the same command on that node, and check that the port is open",
            )
        if time.monotonic() >= explain_at:
            explain_at = math.inf
            tried = console.one_line("; ".join(answers), _LONGEST_ANSWER)
            console.say(f"zrun: still waiting for the first node after {_EXPLAIN_S:g} s: {tried}")
        time.sleep(_RETRY_S)
    return None


def find_job(
    spec: JobSpec, rendezvous: Rendezvous, runs_dir: Path, tell: Callable[[str], None] = lambda _: None
) -> FirstNodeJob | None:
    """Return the live job at the endpoint, or else `tell` what each of its addresses has answered.

    Raises NotAllowedError without the job's token, or UsageError.
    """
    hosts = resolve(rendezvous.host)
    if not hosts:
        tell(f"the name {rendezvous.host} does not resolve")

    for host in hosts:
        address = f"http://{f'[{host}]' if ':' in host else host}:{rendezvous.port}"
        with Client(address, "") as client:
            try:
                client.call("GET", "/healthz")
            except ZrunError as error:
                place = ", which is this machine itself" if ipaddress.ip_address(host).is_loopback else ""
                tell(f"tried {urlsplit(address).netloc}{place}: {error.__cause__ or error}")
                continue
            address = client.address  # if torch's store needs this port, we were referred to another
        return _log_in(spec, address, runs_dir, tell)
    return None


def _log_in(spec: JobSpec, address: str, runs_dir: Path, tell: Callable[[str], None]) -> FirstNodeJob | None:
    """Try each token at a coordinator that answers, and return its live job, if it has one."""
    url = urlsplit(address)
    for token in _candidate_tokens(spec.name, url.hostname or "", url.port or 0, runs_dir):
        try:
            # If the coordinator rejects this token, the loop goes on to the next.
            with suppress(NotAllowedError), Client(address, token) as client:
                # A finished job is that of the previous command, whose coordinator is about to exit.
                if (live := next((job for job in client.jobs() if job["state"] not in FINAL), None)) is None:
                    tell(f"the coordinator at {url.netloc} has no live job")
                    return None
                _check_same_job(spec, client.read(live["job"], "settings")["job_file"])
                return FirstNodeJob(live["job"], address, token, Path(live["run_dir"]), live["submitted"])
        except UnreachableError as error:
            tell(str(error))
            return None
    raise _LockedOutError(address, runs_dir)


def _candidate_tokens(name: str, host: str, port: int, runs_dir: Path) -> Iterator[str]:
    """Yield the environment's token, and those of this endpoint's newest run and unfinished runs."""
    if token := token_from_env():
        yield token
    backends = ((folder, backend.read(folder)) for folder in runs.find_runs(runs_dir, name))
    at_endpoint = (
        folder
        for folder, run_backend in backends
        if run_backend.port == port and run_backend.host in (host, *ANY_ADDRESS)
    )
    for index, folder in enumerate(at_endpoint):
        if index == 0 or read_state(folder) not in FINAL:
            yield read_token(folder)


def _check_same_job(spec: JobSpec, job_file: str) -> None:
    """Raise UsageError unless this node's `spec` fits `job_file`, which is the first node's job as YAML."""
    first_node_job = YAML(typ="base", pure=True).load(job_file)
    for setting, own_value, first_value in (
        ("the job's name", spec.name, first_node_job["name"]),
        ("--rdzv-id", spec.labels.get(ID_LABEL), first_node_job["labels"].get(ID_LABEL)),
        ("--nnodes", units.show_nodes((spec.nodes_min, spec.nodes_max)), first_node_job["nodes"]),
    ):
        if str(own_value) != str(first_value):
            hint = "it must be the same on all nodes; separate jobs need separate ports"
            raise UsageError(f"{setting} is {own_value} on this node, but {first_value} on the first", hint)
