"""Keeps an elastic job from changing its number of nodes when it could not resume on another number.

zrun's own state loads on any number of ranks. Two things can still tie a job to its size:

- The script's checkpoint may load only on the number of ranks that saved it. That does not matter if zrun's state is
  recent enough to be used instead.
- Each rank may read its own stream of data, whose position means nothing on another number of ranks.

For example, a job for 2 to 4 nodes of 8 ranks has only a checkpoint that loads on 32 ranks. After losing a node, it
waits for a fourth instead of shrinking.
"""

from msgspec import structs

from zrun.core.states import FaultClass
from zrun.decisions.job.recovery.resume_point import find_state
from zrun.decisions.job.recovery.script_saves import Use, use_of_script_save
from zrun.decisions.job.state import AttemptRecord, Job
from zrun.spec.job import JobSpec


def required_nodes(job: Job) -> int | None:
    """Return the number of nodes that the next attempt needs, or None if its whole range will do."""
    return _nodes_for_checkpoint(job) or _nodes_for_stream(job)


def _has_fixed_size(spec: JobSpec) -> bool:
    return spec.nodes_min >= spec.nodes_max


def _nodes_for_stream(job: Job) -> int | None:
    """Return the number of nodes on which the ranks' own streams can resume, or None if they set no limit."""
    spec = job.spec
    if spec is None or _has_fixed_size(spec):
        return None
    if spec.checkpoint.resume == "never":  # the streams begin anew in each attempt
        return None
    # The ranks report in `protection.ranks` how many ranks their streams need, or 0 if any number will do.
    last_reporting = next((attempt for attempt in reversed(job.attempts) if attempt.protection is not None), None)
    if last_reporting is None or last_reporting.protection is None or not last_reporting.protection.ranks:
        return None

    node_count = _count_nodes(spec, last_reporting, last_reporting.protection.ranks)
    # `--fresh` discards what the attempts before this launch have left. `launched_after` is the last of those.
    is_discarded = job.fresh and last_reporting.number <= job.launched_after
    # Without any save, the streams begin anew, which works at every size.
    has_position = job.script_save is not None or _find_state_step(job, node_count) > 0
    if is_discarded or not has_position:
        return None
    if not spec.nodes_min <= node_count <= spec.nodes_max:  # the user has chosen another size, so waiting cannot help
        return None
    return node_count


def _nodes_for_checkpoint(job: Job) -> int | None:
    """Return the number of nodes on which the script's checkpoint loads, or None if the job can do without it."""
    spec = job.spec
    saved = job.script_save
    if spec is None or _has_fixed_size(spec):
        return None
    # `save.ranks` is the number of ranks that the checkpoint needs, or 0 if any number will do.
    if saved is None or not saved.save.ranks:
        return None
    # The checkpoint will not be loaded if the job is to roll back to a chosen step, or was since launched `--fresh`.
    is_discarded = job.rollback_step is not None or (job.fresh and saved.attempt <= job.launched_after)
    if is_discarded or spec.checkpoint.resume == "never":
        return None
    # The last restart has trained from the beginning despite this checkpoint, so the next would not load it either.
    if use_of_script_save(job, saved) is Use.IGNORED:
        return None

    saving_attempt = job.find_attempt(saved.attempt)
    node_count = _count_nodes(spec, saving_attempt, saved.save.ranks) if saving_attempt is not None else 0
    if not spec.nodes_min <= node_count <= spec.nodes_max:  # the user has chosen another size, so waiting cannot help
        return None

    state_step = _find_state_step(job, node_count)
    # zrun's state stands in for the checkpoint if it is at most `expendable_steps` older.
    if state_step and saved.save.step - state_step <= saved.save.expendable_steps:
        return None
    return node_count


def narrow_range(job: Job, spec: JobSpec) -> JobSpec:
    """Return the spec with the range of nodes that the next attempt may have."""
    nodes = required_nodes(job)
    return spec if nodes is None else structs.replace(spec, nodes_min=nodes, nodes_max=nodes)


def describe_requirement(job: Job) -> str:
    """Say why the job cannot use its range of nodes, or return ""."""
    if _nodes_for_stream(job) is not None:
        return "each rank reads its own stream, so another number of ranks would repeat and omit samples"
    if job.script_save is None or _nodes_for_checkpoint(job) is None:
        return ""
    save = job.script_save.save
    return f"the checkpoint of step {save.step} loads only on {save.ranks} ranks, and zrun has no recent state"


def _count_nodes(spec: JobSpec, saving_attempt: AttemptRecord, ranks: int) -> int:
    """Return how many nodes give this number of ranks, or 0. A resume may have changed `nproc_per_node`."""
    # An assignment has its own `nproc` only if the nodes differ from the job's setting.
    if not isinstance(spec.nproc_per_node, int) or any(assignment.nproc for assignment in saving_attempt.assignments):
        # The ranks per node are automatic or vary, so only the size of the attempt that saved is known to fit.
        return len(saving_attempt.assignments)
    return 0 if ranks % spec.nproc_per_node else ranks // spec.nproc_per_node


def _find_state_step(job: Job, nodes: int) -> int:
    """Return the step of zrun's newest usable state, or 0. `nodes` is the size at which the job has saved."""
    attempt = job.latest_attempt
    if attempt is None or attempt.state_refused:
        return 0  # `state_refused` means that the ranks will restore none of the states saved so far

    # Only the ranks find out whether a state is whole: a snapshot may lack the part of a lost node. So if this launch
    # has tried another size, and failed before its first step without losing a node, the state counts as unusable.
    fault = job.incidents[attempt.incident - 1].fault if attempt.incident else None
    has_failed_to_resume = fault not in {None, FaultClass.NODE} and not attempt.first_step
    has_tried_other_size = len(attempt.assignments) != nodes and attempt.number > job.launched_after
    if has_failed_to_resume and has_tried_other_size:
        return 0

    on_disk = find_state(job, snapshot_step=None)
    steps = [on_disk.step if on_disk is not None else 0]
    reachable = [node for node in job.nodes.values() if not (node.gone or node.silent)]
    steps += [node.snapshot.step for node in reachable if node.snapshot is not None]
    return max(steps)
