"""A torchrun-style command on any node but the first: joins its coordinator, and exits with the job's code.

`join` waits until the first node has a live job. `_serve` then starts this node's agent, has a JoinedAgent follow it
until it exits, and works out the exit code.

The agent is a child process, and shares a private folder with this one. There it finds its settings and the address of
the coordinator, and leaves the job's exit code.
"""

import signal
import subprocess
import tempfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO, Final

from zrun.agent.node_command import NodeCommand
from zrun.cli.launcher.first_node import FirstNodeJob, find_job, is_shared, wait_for_job
from zrun.cli.launcher.joined_agent import JoinedAgent
from zrun.cli.launcher.passthrough import Passthrough
from zrun.cli.output import console
from zrun.cli.output.display import Display
from zrun.cli.output.rank_output import LocalRanks, RankLines
from zrun.client import registry
from zrun.client.http import Client
from zrun.core import env
from zrun.core.auth.exposed_token import remove_token
from zrun.core.errors import Exit, UnreachableError, ZrunError
from zrun.core.host import atomic_files, private_files
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState, exit_code_of
from zrun.decisions.job.membership.placement import NPROC
from zrun.formats.logs.process_log import format_for_display
from zrun.launch import stop_requests
from zrun.launch.observer import RunObserver
from zrun.launch.rendezvous import Rendezvous
from zrun.launch.signal_queue import SignalQueue
from zrun.launch.streams.layout import Layout
from zrun.launch.supervisor import backend, slurm_job
from zrun.launch.supervisor.main import zrun
from zrun.launch.supervisor.process import open_log, terminate_with_parent
from zrun.launch.supervisor.start import last_lines
from zrun.launch.task_signals import TaskSignals
from zrun.spec.job import JobSpec

_TASK_PATIENCE_S: Final = 45.0
"""Under srun, how long a node without ranks waits for a silent first node. Slurm never starts a dead task again."""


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
    if not spec.nodes_are_srun_tasks:  # the tasks of one srun print to one log, in which the first speaks for all
        console.say(f"zrun: waiting for the first node at {rendezvous.host}:{rendezvous.port}")
    job = wait_for_job(spec, rendezvous, runs_dir, ranks.node, observer)
    if job is None:
        return Exit.DONE

    # Without --node-rank, nodes are told apart by their host names. Add the address to a name that is taken.
    if rendezvous.node_rank is None and _is_name_in_use(job, ranks.node):
        ranks = replace(ranks, node=f"{ranks.node}-{backend.find_local_address(rendezvous.host)}")
    while True:
        observer.on_run_chosen(RunFolder(job.run_dir))
        outcome = _serve(job, spec, rendezvous, ranks, runs_dir, layout)
        if isinstance(outcome, int):
            return outcome
        console.say(f"zrun: this node lost contact with {job.id}, but a first node answers again")
        job = outcome


def _is_name_in_use(job: FirstNodeJob, node: str) -> bool:
    """Whether another machine has this host name. Cloned machines all have that of the first."""
    with suppress(ZrunError), Client(job.address, job.token) as client:
        known_nodes = client.call("GET", "/api/nodes")["nodes"]
        # The first node has "0-" before its host name. A node that is "away" is not connected.
        return any(other["node"] in (node, f"0-{node}") and other["state"] != "away" for other in known_nodes)
    return False


def _serve(
    job: FirstNodeJob, spec: JobSpec, rendezvous: Rendezvous, ranks: LocalRanks, runs_dir: Path, layout: Layout | None
) -> int | FirstNodeJob:
    """Run this node's agent until it exits. Return the exit code, or the job that has taken this one's place."""

    def find_live_job() -> FirstNodeJob | None:
        with suppress(ZrunError):
            return find_job(spec, rendezvous, runs_dir)
        return None

    # Without a file system in common with the first node, this node keeps a run directory of its own.
    run_folder = RunFolder(job.run_dir if is_shared(RunFolder(job.run_dir)) else runs_dir / job.id)
    private_files.make_unversioned_folder(run_folder.root)
    private_files.make_folder(node_dir := run_folder.node(ranks.node))
    lines = RankLines(run_folder, ranks=ranks)
    # Show only new output, and not that of earlier attempts.
    lines.seek_to_end()
    if not spec.nodes_are_srun_tasks:
        console.say(f"zrun: {job.id}: joining as node {ranks.node}")

    stop_signals = stop_requests.to_numbers(["INT", *(spec.torchrun.signals if spec.torchrun else ())])
    with (
        tempfile.TemporaryDirectory(prefix="command-", dir=node_dir, ignore_cleanup_errors=True) as private_folder,
        SignalQueue({signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, *stop_signals}) as signals,
        open_log(node_dir / "agent.log") as log,
    ):
        # Tell the agent about the job, and also commands on this node such as `zrun status`.
        command = NodeCommand(Path(private_folder))
        folders = (RunFolder(Path(private_folder)), run_folder)
        patience_s = _TASK_PATIENCE_S if slurm_job.step() else max(rendezvous.timeout_s, _TASK_PATIENCE_S)
        command.write(spec, run_folder.root, patience_s)
        job.publish_coordinator(*folders)
        _note_state(run_folder, spec.name, JobState.RUNNING, f"joined as node {ranks.node}")
        if all(known.job != job.id for known in registry.list_runs()):  # the nodes may share a home
            registry.register(job.id, spec.name, run_folder.root)

        variables = _agent_variables(private_folder, run_folder)
        display = Display(lines, Passthrough.start(layout) if layout is not None else None)
        agent = _start_agent(spec, ranks.node, private_folder, variables, log)
        if display.output_passthrough is not None:
            # If this command exits early, the process that prints the output stays until the agent has exited too.
            display.output_passthrough.serve_job(job.id, agent.pid)

        srun_task_signals = TaskSignals(ranks.node) if spec.is_task else None
        joined_agent = JoinedAgent(
            agent, command, job, folders, find_live_job, stop_signals=stop_signals, srun_task_signals=srun_task_signals
        )
        received_signals = joined_agent.follow(display, signals)

        job_code = command.read_exit_code()  # None if the agent has not seen the job end
        if job_code is not None and env.UNSHARED_RUN_DIR in variables:
            remove_token(run_folder)
        lost_output = (
            display.output_passthrough is not None
            and display.output_passthrough.finish(Exit.DONE, signals) != Exit.DONE
        )
        # A SIGTERM that takes this node out of a running job counts as a preemption.
        node_code = Exit.PREEMPTED if job_code is None and signal.SIGTERM in received_signals else job_code
        signals.protect_exit_code(node_code)  # from srun's SIGTERM, which may follow another task's exit

    if node_code is not None:
        _note_exit(run_folder, spec.name, ranks.node, node_code)
    if signal.SIGINT in received_signals and job_code != Exit.DONE:
        return Exit.INTERRUPTED
    if job_code is not None:
        return _report_end(job, spec, job_code, lost_output=lost_output)

    # The agent has left before the job's end. A task of srun cannot be started again by itself.
    hint = "the first node has the details" if slurm_job.step() else "run the command again to rejoin"
    if signal.SIGTERM in received_signals:
        console.say(f"zrun: SIGTERM: this node has left {job.id}; {hint}")
        return Exit.PREEMPTED
    # If the agent has given up on the first node, rather than crashed, join any job that is live by now.
    if agent.returncode in (Exit.DONE, Exit.UNREACHABLE) and (successor := find_live_job()):
        return successor
    tail = "".join(f"\n    {format_for_display(line)}" for line in last_lines(node_dir / "agent.log", 4))
    raise UnreachableError(f"this node left {job.id} before it ended:{tail}", hint)


def _report_end(job: FirstNodeJob, spec: JobSpec, job_code: int, *, lost_output: bool) -> int:
    """Announce the job's end, and return its exit code. A success becomes a failure if this node has lost output."""
    if not spec.nodes_are_srun_tasks:
        console.say(f"zrun: {job.id} ended with exit code {job_code}; the first node has the details")
    if job_code != Exit.DONE:
        return job_code
    return Exit.OWN_FAILURE if lost_output else Exit.DONE


def _agent_variables(private_folder: str, folder: RunFolder) -> dict[str, str]:
    """Return the variables that name the agent's folders. Tell the user if this node keeps its logs to itself."""
    variables = {env.NODE_COMMAND: private_folder}
    if not is_shared(folder):
        console.say(f"zrun: the run directory is not shared, so this node's logs stay in {folder.root}")
        variables[env.UNSHARED_RUN_DIR] = str(folder.root)
    return variables


def _start_agent(
    spec: JobSpec, node: str, private_folder: str, variables: dict[str, str], log: BinaryIO
) -> "subprocess.Popen[bytes]":
    """Start this node's agent, which finds the coordinator through `private_folder`."""
    options = ["--embedded", private_folder, "--node", node, "--own-env", "--respawn"]
    options += ["--label", f"{NPROC}={spec.nproc_per_node}"]
    return subprocess.Popen(
        zrun("agent", *options),
        env=env.snapshot() | variables,
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        start_new_session=True,
        # Under srun, the agent must not outlive its task.
        preexec_fn=terminate_with_parent() if slurm_job.step() else None,  # noqa: PLW1509 - one system call
    )


def _note_exit(folder: RunFolder, name: str, node: str, node_code: int) -> None:
    """Note the final state that corresponds to this node's exit code."""
    state = next((final_state for final_state in FINAL if exit_code_of(final_state) == node_code), JobState.STOPPED)
    _note_state(folder, name, state, f"node {node} left with exit code {int(node_code)}")


def _note_state(folder: RunFolder, name: str, state: JobState, what: str) -> None:
    """Leave an unshared run directory the status that commands show while no coordinator answers."""
    status = {"job": folder.job, "name": name, "state": state, "reason": f"{what}; the first node has the details"}
    with suppress(OSError):
        if not is_shared(folder):
            atomic_files.write_json(folder.verdict_file, stamp(status))
