"""Decides what a job asks Slurm for: nodes, CPUs, memory, GPUs, and a signal before the time limit.

Each request is a *directive*, one `#SBATCH` line. The user's own sbatch options, the `flags`, override them.
"""

import math
import re
from collections.abc import Iterator
from typing import Final

from zrun.core.errors import UsageError
from zrun.render.slurm_flags import Flags, conflicts_with_environment, time_s
from zrun.spec.job import JobSpec
from zrun.spec.syntax.problem import Wrong

MARGIN_S: Final = 60.0
"""Slurm looks at time limits once a minute."""
FULL_NODE_GPUS: Final = 8
"""A job that asks for this many GPUs per node leaves none for others, so it gets the CPUs and memory too."""
_CPU_OPTIONS: Final = frozenset({"--cpus-per-task", "--cpus-per-gpu", "--mincpus"})

_Directive = tuple[str, str | None, str]
"""An option, its value if it takes one, and a comment for the reader of the script."""


def derive_directives(spec: JobSpec, flags: Flags, *, no_kill: bool) -> Iterator[_Directive]:
    """Yield each directive that the user has not overridden."""
    lead_s = spec.preempt.grace_s + MARGIN_S
    directives: list[_Directive] = [
        ("--job-name", spec.name, ""),
        *_node_directives(spec),
        *_resource_directives(spec, flags),
        ("--output", f"{spec.name}-%j.log", ""),
        ("--open-mode", "append", "one log, however often the job is requeued"),
        ("--requeue", None, "requeue and resume if a node fails"),
        # `B:` sends the signal to the batch script alone, whose trap passes it on.
        ("--signal", f"B:USR1@{lead_s:.0f}", "preempt.grace and a minute before the time limit"),
    ]
    if no_kill:
        directives.append(("--no-kill", None, "keep the allocation if a node other than the first fails"))

    for option, value, comment in directives:
        if option not in flags:
            yield option, value, comment


def _node_directives(spec: JobSpec) -> list[_Directive]:
    """Ask for the number of nodes, which is a range for an elastic job, and for particular hosts."""
    spares = spec.placement.spares
    nodes = str(spec.nodes_max + spares)
    # Slurm allocates every host that is named, so a job with `hosts` gets no range.
    if spec.nodes_min < spec.nodes_max and not spec.placement.hosts:
        nodes = f"{spec.nodes_min + spares}-{nodes}"

    directives: list[_Directive] = [("--nodes", nodes, f"including {spares} to spare" if spares else "")]
    if "-" not in nodes:  # for a range of nodes, `--ntasks-per-node` would make Slurm allocate only the minimum
        directives.append(("--ntasks-per-node", "1", "an agent, which starts the ranks"))
    directives += [(option, ",".join(names), "") for option, names in _hosts_by_option(spec).items() if names]
    return directives


def _hosts_by_option(spec: JobSpec) -> dict[str, list[str]]:
    """Return the hosts that `placement` includes and excludes, by sbatch's option for each."""
    return {"--nodelist": spec.placement.hosts, "--exclude": spec.placement.exclude}


def _resource_directives(spec: JobSpec, flags: Flags) -> list[_Directive]:
    """Ask for the CPUs, memory and GPUs of each node."""
    resources = spec.resources
    directives: list[_Directive] = []
    if takes_whole_nodes := _takes_whole_nodes(spec, flags):
        directives.append(("--exclusive", None, "whole nodes: every CPU for the ranks"))
    # sbatch rejects --cpus-per-task together with --cpus-per-gpu.
    if resources.cpus and "--cpus-per-gpu" not in flags:
        directives.append(("--cpus-per-task", str(resources.cpus), ""))
    elif not takes_whole_nodes and not flags.keys() & _CPU_OPTIONS:
        # Nothing asks for CPUs, and by default all ranks of a shared node might get a single one.
        ranks = spec.nproc_per_node if isinstance(spec.nproc_per_node, int) else _gpus_per_node(spec, flags)
        directives.append(("--mincpus", str(ranks), "one per rank, unless the partition gives more"))

    other_memory_flags = flags.keys() & {"--mem-per-cpu", "--mem-per-gpu"}  # sbatch takes only one of the three
    if (resources.memory_bytes or takes_whole_nodes) and not other_memory_flags:
        memory = f"{math.ceil(resources.memory_bytes / 2**20)}M" if resources.memory_bytes else "0"
        directives.append(("--mem", memory, "" if resources.memory_bytes else "all"))
    if resources.gpus:
        directives.append(("--gpus-per-node", str(resources.gpus), ""))
    return directives


def _takes_whole_nodes(spec: JobSpec, flags: Flags) -> bool:
    """A job takes whole nodes, unless it says how many CPUs it needs, or asks for only a few GPUs."""
    if "--exclusive" in flags:
        return flags["--exclusive"] is None  # with a value, it shares nodes with the user's own jobs
    if spec.resources.cpus or flags.keys() & _CPU_OPTIONS:
        return False
    asks_for_few_gpus = 0 < _gpus_per_node(spec, flags) < FULL_NODE_GPUS
    return not asks_for_few_gpus


def _gpus_per_node(spec: JobSpec, flags: Flags) -> int:
    """Return the number of GPUs that the options or the job file request on each node, or 0."""
    if gres := re.search(r"\bgpu(?::[^,:]+)??(?::(\d+))?(?:,|$)", flags.get("--gres") or ""):  # gpu[:TYPE][:COUNT]
        return int(gres[1] or 1)
    # A node has one task, and `--gpus` counts over all nodes. A value may name a type, as in `a100:4`.
    for name, nodes in (("--gpus-per-node", 1), ("--gpus-per-task", 1), ("--gpus", spec.nodes_max)):
        if count := re.search(r"\d+$", flags.get(name) or ""):
            return math.ceil(int(count[0]) / nodes)
    return spec.resources.gpus or 0


# Warnings and errors


def allocation_hints(spec: JobSpec, flags: Flags) -> Iterator[str]:
    """Yield warnings about what the job has probably forgotten to request, or will get otherwise than expected."""
    if not _takes_whole_nodes(spec, flags):
        unset = []
        if not spec.resources.cpus and not flags.keys() & _CPU_OPTIONS:
            unset.append("cpus: N")
        if not spec.resources.memory_bytes and not any(name.startswith("--mem") for name in flags):
            unset.append("memory: SIZE")
        if unset:
            yield f"the job shares its nodes and gets the partition's defaults: set `resources: {{{', '.join(unset)}}}`"

    if not spec.resources.gpus and not any(name.startswith(("--gpus", "--gres", "--tres")) for name in flags):
        yield "no GPUs requested: set `resources: {gpus: N}`, or `slurm: {options: --gres=gpu:N}`"
    # A multiple of 10^9 bytes suggests that the user wrote `GB`, and may have meant Slurm's binary `G`.
    if (memory := spec.resources.memory_bytes) and not memory % 10**9 and "--mem" not in flags:
        count = memory // 10**9
        yield f"resources.memory is {count}GB, which is 7 % less than Slurm's --mem={count}G: write {count}G for that"

    yield from conflicts_with_environment(spec, flags)

    if "--time" not in flags:
        yield "no time limit requested, so the partition's default applies: set one with `slurm: {time: 24h}`"


def check_nodes(spec: JobSpec, flags: Flags) -> None:
    """Reject placements for which Slurm could allocate nodes that the job would refuse."""
    if spec.placement.labels:
        hint = "replace it with `slurm: {options: --constraint=FEATURE}`"
        raise UsageError("placement.labels is not supported on Slurm; use node features", hint)
    for name, hosts in _hosts_by_option(spec).items():
        if hosts and name in flags:
            raise UsageError(f"{name} is set twice: the job file has {', '.join(hosts)}", "leave one of them out")

    hosts = spec.placement.hosts
    nodes = spec.nodes_max + spec.placement.spares
    if hosts and len(hosts) != nodes:
        text = f"placement.hosts names {len(hosts)} nodes for a job of {nodes}, and Slurm allocates all of them"
        raise UsageError(text, "name as many as `nodes` and `placement.spares` ask for, or exclude others")


def check_time(spec: JobSpec, limit: str | None) -> None:
    """Reject a time limit so short that the job would be preempted right after every start."""
    if limit is None:
        return
    try:
        limit_s = time_s(limit)
    except Wrong:
        return  # sbatch reports the invalid value

    lead_s = spec.preempt.grace_s + MARGIN_S
    if 0 < limit_s <= 2 * lead_s:  # to Slurm 0 is no limit
        raise UsageError(
            f"--time={limit} leaves no time for training: ranks save {lead_s:.0f} s before the limit",
            "request more time, or `--set preempt.grace=DURATION` to the time a save takes",
        )
