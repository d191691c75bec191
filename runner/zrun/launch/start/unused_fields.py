"""Finds the fields that a job sets in vain, given its `run`, its size and the way in which it is launched. Pure.

Those that depend on what the script trains with are left to the ranks; see core/field_effects.py.
"""

from collections.abc import Iterator, Sequence
from enum import Enum, auto
from typing import Final

from zrun.agent.launch.command import INHERITED_FIELDS
from zrun.spec.effects import set_fields
from zrun.spec.job import JobSpec

_RANGE: Final = "a range of nodes"
"""Stands for a value such as `nodes: 2:4`, and is listed in a warning like a field's name."""
_SPARES: Final = "placement.spares"
_STRAGGLERS: Final = "watchdog.replace_straggler"

Rule = tuple[Sequence[str], str]
"""Fields or whole blocks that have no effect, and the reason."""


class Way(Enum):
    """Who provides a job's nodes."""

    UNKNOWN = auto()
    """`zrun check` cannot tell."""
    LOCAL = auto()
    GIVEN_NODES = auto()
    """The nodes run already: ssh hosts, a cluster's agents, an allocation, or machines that each run the command."""
    SBATCH = auto()
    KUBERNETES = auto()


def find_unused(spec: JobSpec, way: Way, allocated: int = 0) -> list[str]:
    """Return the warnings for a job. `allocated` is the size of its Slurm allocation, if it has one."""
    fields = set_fields(spec)
    if spec.nodes_min < spec.nodes_max:
        fields.append(_RANGE)
    return _describe(fields, [*_by_run(spec), *_by_way(spec, way), *_by_size(spec, allocated)])


def find_unused_in_front(fields: Sequence[str]) -> list[str]:
    """Return the warnings for `--set` where zrun stands in front of a launcher's command, without a job file.

    An example is `zrun torchrun train.py`. The command is then no job itself, so only `launcher` and the fields that
    its launches inherit take effect.
    """
    # A duration's attribute ends in `_s`, unlike the field that the user writes.
    used = {name.removesuffix("_s") for name in INHERITED_FIELDS} | {"launcher"}
    unused = [field for field in fields if field.partition(".")[0] not in used]
    return _describe(list(fields), [(unused, "zrun runs this command as it is; use a job file")])


def _by_run(spec: JobSpec) -> Iterator[Rule]:
    if spec.once_per_node:  # `run` is a shell script or a tool, which launches the ranks itself
        yield (
            (_SPARES, _STRAGGLERS),
            "the launches of a shell script or a tool keep their nodes; put the training script in `run`",
        )
        yield (_RANGE,), "a launch below a shell script or a tool keeps the size that it starts with"
        if spec.nproc_per_node != 1:
            yield ("nproc_per_node",), "the command's own launcher sets the number of ranks"
    if spec.launcher == "torchrun" or (spec.launcher == "exec" and not spec.may_run_own_launcher):
        yield ("standby.max_memory", "standby.paced"), f"a job with `launcher: {spec.launcher}` gets no standbys"
    if spec.numa_binding != "off":
        yield ("standby.max_memory", "standby.paced"), "a job with numa_binding gets no standbys"


def _by_way(spec: JobSpec, way: Way) -> Iterator[Rule]:
    if way in (Way.LOCAL, Way.GIVEN_NODES):
        yield ("slurm", "image", "resources.cpus"), "this launch requests no nodes from a scheduler"
    if way is Way.KUBERNETES:
        yield ("slurm",), "the job runs on Kubernetes"
    if way is Way.LOCAL and spec.nodes_min == 1:  # a job that needs more nodes gets another message, on how to add them
        yield (_SPARES, _RANGE), "this launch starts only one node; see --on and --coordinator"


def _by_size(spec: JobSpec, allocated: int) -> Iterator[Rule]:
    if spec.nodes_max == 1:
        yield ("watchdog.node_check_at_start", _STRAGGLERS), "the job has one node"
    # A job from torchrun's options always has `placement.gather`, even if the user has not set it.
    if spec.nodes_min == spec.nodes_max and spec.torchrun is None:
        yield ("placement.gather",), "`nodes` is no range"
    if spec.restart.policy == "never" or spec.restart.max_restarts == 0:
        yield (_SPARES,), "the job is never restarted"
        yield (_RANGE,), "a job that is never restarted cannot shrink after a fault"

    hosts = set(spec.placement.hosts) - set(spec.placement.exclude)
    for count, source in ((len(hosts), "placement.hosts"), (allocated, "the Slurm allocation")):
        if 0 < count <= spec.nodes_max:  # 0 means that the job has no such list or allocation
            yield (_SPARES,), f"{source} has no node to spare"
    if 0 < len(hosts) <= spec.nodes_min:
        yield (_RANGE,), "placement.hosts has only the nodes that the job needs at least"


def _describe(fields: list[str], rules: Sequence[Rule]) -> list[str]:
    """Name each field once, with the first reason that applies."""
    warnings = []
    for names, reason in rules:
        unused = [field for field in fields if field in names or field.partition(".")[0] in names]
        if unused:
            warnings.append(f"{', '.join(unused)} cannot take effect, because {reason}")
            fields = [field for field in fields if field not in unused]
    return warnings
