"""A torchrun-style command on any node but the first: joins its coordinator, and exits with the job's code.

The agent reads the coordinator's address and token from a private folder for each connection. If the first node comes
back at another address, rewriting them keeps the agent alive, and with it the snapshots in this node's memory.

`join` waits until the first node has a live job. `_serve` then starts this node's agent, and `_follow` shows the ranks'
output, passes on signals and checks on the first node until that agent exits.

With `spec.joins_tasks`, the nodes are the tasks of one srun. They print to one log, so only the first node announces
the job.
"""

import ipaddress
import math
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO, Final
from urllib.parse import urlsplit

from ruamel.yaml import YAML

from zrun.agent.node_command import NodeCommand
from zrun.cli.launcher.passthrough import Passthrough
from zrun.cli.output import console
from zrun.cli.output.display import Display
from zrun.cli.output.rank_output import LocalRanks, RankLines
from zrun.client import registry
from zrun.client.http import Client
from zrun.client.lookup import read_token, token_from_env
from zrun.client.stored import read_state
from zrun.core import env
from zrun.core.errors import Exit, NotAllowedError, UnreachableError, UsageError, ZrunError
from zrun.core.host import atomic_files, private_files
from zrun.core.host.warning_signals import WARNINGS
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState, exit_code_of
from zrun.decisions.job.membership.placement import NPROC
from zrun.decisions.views.decoding import decode_status
from zrun.formats.logs.process_log import format_for_display
from zrun.launch import node_access, runs, stop_requests
from zrun.launch.observer import RunObserver
from zrun.launch.rendezvous import ANY_ADDRESS, ID_LABEL, Rendezvous, resolve
from zrun.launch.signal_queue import SignalQueue
from zrun.launch.streams.layout import Layout
from zrun.launch.supervisor import backend, slurm_job
from zrun.launch.supervisor.main import zrun
from zrun.launch.supervisor.process import open_log, terminate_with_parent
from zrun.launch.supervisor.start import last_lines
from zrun.launch.task_signals import TaskSignals
from zrun.spec.field_types import units
from zrun.spec.job import JobSpec

_RETRY_S: Final = 0.5
_EXPLAIN_S: Final = 30.0
"""A node that has waited this long for the first node says what it has tried."""
_HEALTH_S: Final = 6.0
"""The interval between checks on the first node.

Each check may send the agent a SIGINT. The interval is long enough for it to take the second as the order to kill.
"""
_LONGEST_ANSWER: Final = 600
"""How many characters of the failed connections' errors a message quotes."""
_TASK_PATIENCE_S: Final = 45.0
"""Under srun, how long a node without ranks waits for a silent first node. Slurm never starts a dead task again."""


class _LockedOutError(NotAllowedError):
    """The first node answers, but accepts none of the tokens that this node can find."""

    def __init__(self, address: str, runs_dir: Path) -> None:
        super().__init__(f"no token for the job at {address} in {runs_dir} or the environment", node_access.HINT)
        self.address = address


def _is_shared(folder: RunFolder) -> bool:
    """Whether this is the first node's own run directory, on shared storage. Only that node writes spec.json."""
    return folder.spec_json.exists()


@dataclass(frozen=True, slots=True)
class _Job:
    """The first node's job, and how to reach its coordinator."""

    id: str
    address: str
    token: str
    run_dir: Path
    submitted: str | None
    """The time of submission. It changes if the first node loses its run directory, and so begins a new journal."""

    def publish(self, *folders: RunFolder) -> None:
        """Say where the coordinator is, except in the first node's own run directory."""
        for folder in folders:
            if not _is_shared(folder):
                atomic_files.write_bytes(folder.token, self.token.encode())
                atomic_files.write_json(folder.coordinator, {"address": self.address})

    def is_live(self) -> bool:
        with suppress(ZrunError), Client(self.address, self.token) as client:
            return any(job["job"] == self.id and job["state"] not in FINAL for job in client.jobs())
        return False


def join(
    spec: JobSpec,
    rendezvous: Rendezvous,
    ranks: LocalRanks,
    runs_dir: Path,
    layout: Layout | None,
    observer: RunObserver,
) -> int:
    """Serve the job at the endpoint until it ends. If the first node is replaced, serve the job of its successor.

    `layout` says how to pass the ranks' output through. `observer` is told which run directory this node uses, and
    knows whether the first node skips this launch because an earlier run has finished it.

    Raises ZrunError if this node cannot join or loses the first node.
    """
    if not spec.joins_tasks:  # all tasks print to one log, in which the first speaks for them
        console.say(f"zrun: waiting for the first node at {rendezvous.host}:{rendezvous.port}")
    job = _wait_for_job(spec, rendezvous, runs_dir, ranks.node, observer)
    if job is None:
        return Exit.DONE

    # Without --node-rank, nodes are told apart by their host names. Add the address to a name that is taken.
    if rendezvous.node_rank is None and _is_name_in_use(job, ranks.node):
        ranks = replace(ranks, node=f"{ranks.node}-{backend.find_local_address(rendezvous.host)}")
    while True:
        observer.uses(RunFolder(job.run_dir))
        outcome = _serve(job, spec, rendezvous, ranks, runs_dir, layout)
        if isinstance(outcome, int):
            return outcome
        console.say(f"zrun: this node lost contact with {job.id}, but a first node answers again")
        job = outcome


def _is_name_in_use(job: _Job, node: str) -> bool:
    """Whether another machine has this host name. Cloned machines all have that of the first."""
    with suppress(ZrunError), Client(job.address, job.token) as client:
        known = client.call("GET", "/api/nodes")["nodes"]
        # The first node has "0-" before its host name. A node that is "away" is not connected.
        return any(other["node"] in (node, f"0-{node}") and other["state"] != "away" for other in known)
    return False


def _serve(
    job: _Job, spec: JobSpec, rendezvous: Rendezvous, ranks: LocalRanks, runs_dir: Path, layout: Layout | None
) -> int | _Job:
    """Run this node's agent. Return the exit code, or the job that has taken this one's place.

    This process and the agent talk through a private folder. A NodeCommand writes this node's settings there, and the
    agent leaves the job's exit code there, if it learns it. Once the agent has exited, the first case applies:

        Ctrl-C came, and the job has not succeeded   INTERRUPTED
        the agent has left the job's exit code       that code, but OWN_FAILURE for a success with lost output
        SIGTERM came                                 PREEMPTED
        the agent gave up, and a job is live again   that job, which the caller joins
        otherwise                                    raises UnreachableError
    """

    def find_live_job() -> _Job | None:
        with suppress(ZrunError):
            return _find_job(spec, rendezvous, runs_dir)
        return None

    folder = RunFolder(job.run_dir if _is_shared(RunFolder(job.run_dir)) else runs_dir / job.id)
    private_files.make_unversioned_folder(folder.root)
    private_files.make_folder(node_dir := folder.node(ranks.node))
    lines = RankLines(folder, ranks=ranks)
    lines.seek_to_end()
    if not spec.joins_tasks:
        console.say(f"zrun: {job.id}: joining as node {ranks.node}")

    stop_signals = stop_requests.to_numbers(["INT", *(spec.torchrun.signals if spec.torchrun else ())])
    with (
        tempfile.TemporaryDirectory(prefix="command-", dir=node_dir, ignore_cleanup_errors=True) as private_folder,
        SignalQueue({signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, *stop_signals}) as signals,
        open_log(node_dir / "agent.log") as log,
    ):
        command = NodeCommand(Path(private_folder))
        # The coordinator's address is published twice: for the agent, and for commands such as `zrun status`.
        folders = (RunFolder(Path(private_folder)), folder)
        patience_s = _TASK_PATIENCE_S if slurm_job.step() else max(rendezvous.timeout_s, _TASK_PATIENCE_S)
        command.write(spec, folder.root, patience_s)
        job.publish(*folders)
        _note_state(folder, spec.name, JobState.RUNNING, f"joined as node {ranks.node}")
        if all(known.job != job.id for known in registry.known()):  # the nodes may share a home
            registry.register(job.id, spec.name, folder.root)

        variables = {env.NODE_COMMAND: private_folder}
        if not _is_shared(folder):
            console.say(f"zrun: the run directory is not shared, so this node's logs stay in {folder.root}")
            variables[env.UNSHARED_RUN_DIR] = str(folder.root)
        display = Display(lines, Passthrough(layout) if layout is not None else None)
        agent = _start_agent(spec, ranks.node, private_folder, variables, log)
        if display.streams is not None:
            # If this command exits early, the process that prints the output stays until the agent has exited too.
            display.streams.outlive_until(agent.pid)

        task = TaskSignals(ranks.node) if spec.is_task else None
        received_signals = _follow(agent, command, job, folders, display, signals, stop_signals, find_live_job, task)
        job_code = command.read_exit_code()
        lost_output = display.streams is not None and display.streams.finish(Exit.DONE, signals) != Exit.DONE

        node_code = Exit.PREEMPTED if job_code is None and signal.SIGTERM in received_signals else job_code
        signals.protect_exit_code(node_code)  # from srun's SIGTERM, which may follow another task's exit

    if node_code is not None:
        state = next((final_state for final_state in FINAL if exit_code_of(final_state) == node_code), JobState.STOPPED)
        _note_state(folder, spec.name, state, f"node {ranks.node} left with exit code {int(node_code)}")
    if signal.SIGINT in received_signals and job_code != Exit.DONE:
        return Exit.INTERRUPTED
    if job_code is not None:
        if not spec.joins_tasks:
            console.say(f"zrun: {job.id} ended with exit code {job_code}; the first node has the details")
        if job_code != Exit.DONE:
            return job_code
        return Exit.OWN_FAILURE if lost_output else Exit.DONE

    # A task of srun cannot be started again by itself.
    hint = "the first node has the details" if slurm_job.step() else "run the command again to rejoin"
    if signal.SIGTERM in received_signals:
        console.say(f"zrun: SIGTERM: this node has left {job.id}; {hint}")
        return Exit.PREEMPTED
    if agent.returncode in (Exit.DONE, Exit.UNREACHABLE) and (successor := find_live_job()):
        return successor
    tail = "".join(f"\n    {format_for_display(line)}" for line in last_lines(node_dir / "agent.log", 4))
    raise UnreachableError(f"this node left {job.id} before it ended:{tail}", hint)


def _start_agent(
    spec: JobSpec, node: str, private: str, variables: dict[str, str], log: BinaryIO
) -> "subprocess.Popen[bytes]":
    """Start this node's agent, which finds the coordinator through the folder `private`."""
    options = ["--embedded", private, "--node", node, "--own-env", "--respawn"]
    options += ["--label", f"{NPROC}={spec.nproc_per_node}"]
    return subprocess.Popen(
        zrun("agent", *options),
        env=env.snapshot() | variables,
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        start_new_session=True,
        preexec_fn=terminate_with_parent() if slurm_job.step() else None,  # noqa: PLW1509 - one system call
    )


def _note_state(folder: RunFolder, name: str, state: JobState, what: str) -> None:
    """Leave an unshared run directory the status that commands show while no coordinator answers."""
    status = {"job": folder.job, "name": name, "state": state, "reason": f"{what}; the first node has the details"}
    with suppress(OSError):
        if not _is_shared(folder):
            atomic_files.write_json(folder.verdict, status)


def _follow(
    agent: "subprocess.Popen[bytes]",
    command: NodeCommand,
    job: _Job,
    folders: tuple[RunFolder, ...],
    display: Display,
    signals: SignalQueue,
    stop_signals: frozenset[int],
    find_live_job: Callable[[], _Job | None],
    task: TaskSignals | None = None,
) -> set[int]:
    """Show the ranks' output until the agent exits. Return the signals that arrived.

    The `stop_signals` end the job on all nodes. The agent handles the others. `task` is given if this node is a
    task of srun, whose script may handle Slurm's warning of the time limit itself.
    """
    received: set[int] = set()
    checked_at = time.monotonic()
    missed_checks = 0
    while agent.poll() is None:
        for number in signals.wait(0.1):
            if task is not None and number == signal.SIGTERM:
                task.pass_on_term()  # a script that has been warned may be waiting for this signal
            if task is not None and number in WARNINGS:
                _pass_on_warning(job, task, number)
            elif number not in stop_signals:
                agent.send_signal(number)
            elif not _request_stop(job, number, again=number in received):
                agent.send_signal(signal.SIGINT)  # the request has failed, so stop at least this node
            received.add(number)
        display.show_new_lines()

        if time.monotonic() - checked_at >= _HEALTH_S:
            missed_checks = 0 if job.is_live() else missed_checks + 1
            if missed_checks > 1 and (live_job := find_live_job()) and live_job != job:
                job = _handle_new_first_node(job, live_job, agent, command, folders)
            checked_at = time.monotonic()
    while display.show_new_lines():
        pass
    return received


def _handle_new_first_node(
    job: _Job, live_job: _Job, agent: "subprocess.Popen[bytes]", command: NodeCommand, folders: tuple[RunFolder, ...]
) -> _Job:
    """React to a first node that answers with `live_job` instead of `job`. Return the one that the agent now serves."""
    # If only the address or the token has changed, the agent can reconnect.
    if (live_job.id, live_job.submitted) == (job.id, job.submitted):
        with suppress(OSError):  # the script may have deleted the folders
            live_job.publish(*folders)
            job = live_job
            console.say(f"zrun: the first node is back, at {job.address}")
    if job == live_job:
        return job

    # The agent cannot go on with its job, so it must end this node's ranks, and exit.
    if live_job.id == job.id:
        command.mark_replaced()  # tells the agent that a new first node continues the run
    agent.send_signal(signal.SIGINT)  # repeated at each check, until the agent stops waiting for a save
    return job


def _pass_on_warning(job: _Job, task: TaskSignals, number: int) -> None:
    """Pass Slurm's warning of the time limit to the script. If it has no handler for the signal, preempt the job."""
    with suppress(ZrunError), Client(job.address, job.token) as client:  # Slurm warns the first task too
        task.update(decode_status(client.status(job.id)))
        request = task.request_for(number) or ("preempt", {})
        client.send_command(job.id, *request, by=signal.Signals(number).name)


def _request_stop(job: _Job, number: int, *, again: bool) -> bool:
    """Ask the coordinator to end the job, and return whether that worked. `again` means a repeated signal."""
    interrupt = number == signal.SIGINT
    request = ("stop", {"now": True}) if interrupt and again else stop_requests.passing_on(number)
    try:
        with Client(job.address, job.token) as client:
            client.send_command(job.id, *request)
    except ZrunError:
        return False
    hint = "; press Ctrl-C again to stop immediately" if interrupt and not again else ""
    console.say(f"zrun: stopping the job on all nodes{hint}")
    return True


def _wait_for_job(
    spec: JobSpec, rendezvous: Rendezvous, runs_dir: Path, node: str, observer: RunObserver
) -> _Job | None:
    """Return the first node's job once it is live, or None if the first node has passed this launch over."""
    deadline = time.monotonic() + rendezvous.timeout_s
    locked_out_at = None
    explain_at = time.monotonic() + _EXPLAIN_S
    while not observer.is_passed_over():
        answers: list[str] = []
        try:
            if job := _find_job(spec, rendezvous, runs_dir, answers.append):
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


def _find_job(
    spec: JobSpec, rendezvous: Rendezvous, runs_dir: Path, tell: Callable[[str], None] = lambda _: None
) -> _Job | None:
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

        url = urlsplit(address)
        for token in _candidate_tokens(spec.name, url.hostname or "", url.port or 0, runs_dir):
            try:
                with suppress(NotAllowedError), Client(address, token) as client:
                    # A finished job is that of the previous command, whose coordinator is about to exit.
                    if (live := next((job for job in client.jobs() if job["state"] not in FINAL), None)) is None:
                        tell(f"the coordinator at {url.netloc} has no live job")
                        return None
                    _check_same_job(spec, client.read(live["job"], "settings")["job_file"])
                    return _Job(live["job"], address, token, Path(live["run_dir"]), live["submitted"])
            except UnreachableError as error:
                tell(str(error))
                return None
        raise _LockedOutError(address, runs_dir)
    return None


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
