"""Selects the supervisor's backend for a launch: this machine, a Slurm allocation or ssh hosts.

A Backend has the coordinator's address, and says how the agents are started. `select_backend` makes it for a launch,
and `restore_backend` for `zrun resume`.

Two more functions serve a launch inside a Slurm allocation. `fit_to_allocation` checks the job's size before the start,
and `code_for_slurm` decides after the end whether the job is requeued.
"""

import shlex
import socket
from dataclasses import replace
from ipaddress import ip_address
from typing import Final

import msgspec

from zrun.cli.output import console
from zrun.client.stored import read_verdict
from zrun.core import env
from zrun.core.errors import Exit, UsageError
from zrun.core.release import RELEASE
from zrun.core.resume_advice import repeat_command
from zrun.core.run_dir import RunFolder
from zrun.decisions.views.decoding import last_incident
from zrun.launch.supervisor import slurm_job
from zrun.launch.supervisor.backend import LOOPBACK, Backend, command, find_local_address, read
from zrun.render.slurm_agents import AGENTS
from zrun.spec.job import JobSpec

MAX_REQUEUES_WITHOUT_PROGRESS: Final = 2
NODE_WAIT_S: Final = 300.0
"""The default of `placement.wait` on Slurm, which never adds a node to an allocation."""
ANYWHERE: Final = "192.0.2.1"
"""A reserved documentation address, used only to look up the default route."""


def default_target(spec: JobSpec) -> str:
    """Return the default of `--on`: a job for several nodes uses the multi-node allocation that it is launched in."""
    return "slurm" if spec.nodes_max > 1 and slurm_job.node_count() > 1 and slurm_job.from_env() else "local"


def fit_to_allocation(spec: JobSpec) -> JobSpec:
    """Apply the defaults for Slurm. Raises UsageError if the job cannot run in the enclosing allocation."""
    if (tasks := env.get("SLURM_STEP_NUM_TASKS", "1")) != "1":
        raise UsageError(
            f"srun started {tasks} copies of `zrun launch`, which calls srun itself",
            "in the batch script, run `exec zrun launch --on slurm FILE` without srun",
        )
    slurm_job.gpus_from_tasks()  # refuse an unusable layout before a run is created

    count = slurm_job.node_count()
    max_nodes = spec.nodes_max + spec.placement.spares
    if 0 < count < spec.nodes_min:
        text = f"the job needs {spec.nodes_min} nodes, but this Slurm allocation has {count}"
        raise UsageError(
            text, f"request --nodes={spec.nodes_min}, or launch outside the allocation to submit a new one"
        )
    if count > max_nodes:
        console.say(
            f"zrun: warning: the job uses {max_nodes} of {count} allocated nodes; `--set nodes={count}` uses all"
        )

    placement = msgspec.structs.replace(spec.placement, wait_s=spec.placement.wait_s or NODE_WAIT_S)
    return msgspec.structs.replace(spec, placement=placement)


def requeue_after_hardware_fault(folder: RunFolder) -> None:
    """If a node's hardware made the job fail, have Slurm run it again without that node."""
    verdict = read_verdict(folder)
    job = slurm_job.from_env()
    last_fault = last_incident(verdict)
    if job is None or last_fault["class"] != "hardware" or not last_fault["node"]:
        return

    # The job last made progress in the first attempt that reached its highest step. Count the failed nodes from there.
    furthest_attempt = max(verdict["attempts"], key=lambda attempt: attempt["last_step"] or 0)["attempt"]
    failed_nodes = {
        incident["node"]
        for incident in verdict["incidents"]
        if incident["class"] == "hardware" and incident["attempt"] >= furthest_attempt
    }
    # If node after node fails without progress, the job itself is the more likely cause.
    if len(failed_nodes) > MAX_REQUEUES_WITHOUT_PROGRESS:
        console.say(f"zrun: not requeuing the job: it failed on {len(failed_nodes)} nodes without progress")
        return

    console.say(f"zrun: requeuing Slurm job {job.id} without {last_fault['node']}")
    if error := slurm_job.requeue_without(job, last_fault["node"]):
        console.say(f"zrun: that failed: {error}")


def code_for_slurm(code: int, folder: RunFolder) -> int:
    """Return the exit code for Slurm. After a hardware fault, also ask Slurm to requeue the job.

    PREEMPTED causes a requeue, so it becomes TIMED_OUT after two consecutive time limits without progress.
    """
    if code == Exit.FAILED:
        requeue_after_hardware_fault(folder)

    # Count the attempts that were preempted since the job last reached a new step.
    highest_step = 0
    stalled_count = 0
    for attempt in read_verdict(folder)["attempts"]:
        reached = attempt["last_step"] or 0
        # If zrun sees no steps in a script, it cannot tell whether the attempt has stalled.
        has_no_steps = attempt["first_step"] == 0
        if reached > highest_step or has_no_steps:
            highest_step = max(highest_step, reached)
            stalled_count = 0
        elif attempt["outcome"] == "preempted":
            stalled_count += 1

    if code != Exit.PREEMPTED or stalled_count < MAX_REQUEUES_WITHOUT_PROGRESS:
        return code
    console.say(
        f"zrun: not requeuing the job: it reached the time limit {stalled_count} times without completing a step; "
        "request more time than startup plus `preempt.grace`"
    )
    return Exit.TIMED_OUT


# The backend


def select_backend(on: str, agents: str | None, spec: JobSpec) -> Backend:
    """Build the backend for `--on`. Raises UsageError if it cannot provide the job's nodes.

    `agents` is the value of `--agents`: a prefix such as `srun`, which runs the agent on every node.
    """
    if on != "local" and spec.placement.labels:
        raise UsageError(
            f"placement.labels cannot be used with --on {on}, where nodes have no labels", "--set placement.labels={}"
        )
    if on == "slurm":
        coordinator_host = _first_node()
        agent_prefix = command(agents) if agents else tuple(shlex.split(AGENTS))  # by default, srun with its options
        # `term_stops` makes zrun ask Slurm at a SIGTERM whether the job was cancelled or preempted.
        return Backend(host=coordinator_host, agents=agent_prefix, term_stops=True)

    if on == "ssh":
        from zrun.launch.supervisor import ssh

        hosts = [host for host in dict.fromkeys(spec.placement.hosts) if host not in spec.placement.exclude]
        if hosts and len(hosts) < spec.nodes_min:  # one agent per host, and no others will join
            text = f"placement.hosts lists only {len(hosts)} of the {spec.nodes_min} nodes required"
            raise UsageError(text, "add hosts, or use `--set nodes=N`")
        if not hosts:
            raise UsageError("--on ssh requires a list of hosts", "add `placement: {hosts: [a, b]}` to the job file")
        coordinator_host = find_local_address(ssh.resolve_host(hosts[0]))
        ssh.check(hosts, RELEASE)
        return Backend(coordinator_host, hosts=tuple(hosts))

    if agents:
        return Backend(host=find_local_address(ANYWHERE), agents=command(agents))
    return Backend(host=_only_node())


def restore_backend(folder: RunFolder) -> Backend:
    """Return the backend for a resumed run. Raises UsageError for a Slurm run outside an allocation."""
    previous = read(folder)
    had_one_local_agent = previous == Backend(host=previous.host)  # all other fields have their defaults
    if had_one_local_agent:
        return Backend(host=_only_node())  # the run may have moved to another machine

    ran_on_slurm = previous.term_stops
    if not ran_on_slurm:
        return previous

    # The coordinator has a fixed port only if the other nodes join by themselves. zrun cannot start those again.
    if previous.port:
        # The 2 stands for "several nodes", for the wording of the hint.
        raise UsageError(f"srun started {folder.job} with a command on each node", repeat_command(folder.job, 2))
    if slurm_job.from_env() is None:
        raise UsageError(
            f"{folder.job} ran on Slurm and must be resumed inside an allocation",
            f"`zrun launch --on slurm --resume={folder.job} FILE` submits it",
        )
    return replace(previous, host=_first_node())


def _first_node() -> str:
    """Return the address at which the allocation's other nodes reach this one."""
    others = slurm_job.other_nodes()
    return find_local_address(others[0]) if others else _only_node()


def _only_node() -> str:
    """On a node of Slurm, return the address at which the login node reaches it. Anywhere else, return loopback."""
    if not env.get("SLURMD_NODENAME"):
        return LOOPBACK
    peers = filter(None, (env.get("SLURM_SUBMIT_HOST"), socket.gethostname()))
    return next((address for address in map(find_local_address, peers) if _is_routable(address)), LOOPBACK)


def _is_routable(address: str) -> bool:
    parsed = ip_address(address)
    return not (parsed.is_loopback or parsed.is_link_local)
