"""Words the answer of `find_resume_point` for the status object, the verdict and the dashboard.

That answer is a `ResumePoint`: zrun's state, the script's checkpoint, or the start, with the `Obstacle` to a resume.
For a running job, it depends on what is lost:

    a rank      the newest snapshot survives
    a node      a snapshot survives only if it has a *mirror*, a copy on a neighbouring node
    all nodes   only the checkpoints on disk survive
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from zrun.core.resume_point import Obstacle, ResumeKind
from zrun.core.states import JobState
from zrun.core.strings.formatting import format_duration
from zrun.decisions.job.recovery.resume_point import ResumePoint, find_resume_point
from zrun.decisions.job.recovery.saved_work import name_step
from zrun.decisions.job.recovery.spoiled_training import find_stop_reason
from zrun.decisions.job.state import Job
from zrun.decisions.views.findings import has_edits
from zrun.decisions.views.schema import FallbackStatus, ResumePointStatus

_OBSTACLES: Final = {
    Obstacle.NOT_SAVED_YET: "because zrun has not saved this training yet",
    Obstacle.NO_CHECKPOINT: "unless the script loads an older checkpoint: zrun has seen no save in this job",
    Obstacle.NO_OPTIMIZER: "as far as zrun knows: it sees no torch optimizer, so it counts no steps and saves nothing",
    Obstacle.EXPORT: "unless the script can resume from {path}, which holds no optimizer state",
    Obstacle.NO_KNOWN_WAY: "unless the script loads {path} by itself",
    Obstacle.IGNORED: "because the last restart did not read the script's checkpoint",
    Obstacle.DESTROYED: "because a fault has destroyed the script's only checkpoint",
    Obstacle.OBSERVED: "unless the script resumes by itself, because --observe restores nothing",
    Obstacle.NEVER: "unless the script resumes by itself, because checkpoint.resume is never",
}
"""These complete the sentence "The job would start over from step 1"."""
_IN_ATTEMPT: Final = {JobState.STARTING, JobState.RUNNING, JobState.STOPPING}


def resume_point_view(
    job: Job, snapshot_step: int | None = None, missing_mirrors: Iterable[str] = (), mirrored_step: int = 0
) -> ResumePointStatus | None:
    """Describe where the job would continue. Return None after a success, or if that is unknown right now.

    Args:
        job: The job's state.
        snapshot_step: The step of the snapshot that all nodes report, or 0. None if their reports are not at hand, as
            for a status that is stored on disk. Otherwise the view is *live*, until the job is over.
        missing_mirrors: Each node's reason for having no usable mirror, or an empty text if it has one.
        mirrored_step: The newest step of which every node holds its neighbour's snapshot, or 0.

    """
    if job.state is JobState.SUCCEEDED:
        return None

    current = job.latest_attempt
    is_live = snapshot_step is not None and not job.has_ended
    has_begun = current is not None and (current.has_trained or bool(current.first_step))
    is_training = job.state in _IN_ATTEMPT and has_begun
    if is_live and not is_training:
        return None  # between attempts and during the set-up, nobody reports the snapshots that may exist

    point = find_resume_point(job, snapshot_step if is_live else None)
    if point is None:
        return None

    if not is_live and point.obstacle is Obstacle.NOT_SAVED_YET:
        # The advice is to run `zrun save`. But a stored status is read when no coordinator could take that order.
        point = replace(point, advice="")

    # In their `protection`, the ranks report what a resume would not restore, and how long it would read data again.
    reread_s = 0
    protection = next((attempt.protection for attempt in reversed(job.attempts) if attempt.protection), None)
    if protection is not None and point.source is not ResumeKind.START:
        point = replace(point, missing=(*point.missing, *protection.missing))
        reread_s = protection.reread_s

    text = describe_point(point)
    if reread_s:
        text += f", and read its data again for about {format_duration(reread_s)}"

    may_load = point.source is not ResumeKind.START or point.obstacle is Obstacle.EXPORT
    stop_reason = find_stop_reason(job) if is_live and may_load else ""
    if is_live and has_edits(job):
        stop_reason = "its files were edited"
    if stop_reason:
        text = _describe_stop(stop_reason, job.job) + text

    # Find the reason, if there is one, why the snapshot would not survive the loss of a node.
    missing_mirror = None
    if is_live and snapshot_step:
        missing_mirror = next(filter(None, missing_mirrors), None)
    elif point.tier == "memory" and _has_changed_nodes(job):
        # The attempt has no snapshot of its own yet, and relies on the one from which it has resumed.
        missing_mirror = "nothing has been mirrored since the job's nodes changed"

    after_node_loss = None
    if is_live and current is not None and _has_several_hosts(job):
        # A snapshot survives only up to the step that is both held and mirrored. With 0, none does.
        surviving_step = min(mirrored_step, snapshot_step or 0)
        after_node_loss = _fallback_view(job, surviving_step or None)

    zrun_saves = current is not None and current.protection is not None and current.protection.saver == "zrun"
    view: ResumePointStatus = {
        "source": point.source.value,
        "step": point.step,
        "tier": point.tier or None,
        "path": point.path or None,
        "how": point.how or None,
        "missing": list(point.missing),
        "obstacle": point.obstacle.value if point.obstacle else None,
        "advice": point.advice or None,
        "zrun_saves": zrun_saves,
        "missing_mirror": missing_mirror,
        "reread_s": reread_s,
        "after_node_loss": after_node_loss,
        "after_allocation_loss": _fallback_view(job, None) if is_live else None,
        "text": text,
    }
    if stop_reason:
        view["stop_reason"] = stop_reason
    return view


def _describe_stop(stop_reason: str, job: str) -> str:
    return f"stop, because {stop_reason}. `zrun resume {job}` would "


def describe_requested_resume(point: ResumePointStatus, job: str) -> str:
    """Return the point's text for a restart that the user asks for. Only an automatic one stops for a `stop_reason`."""
    return point["text"].removeprefix(_describe_stop(point.get("stop_reason", ""), job))


def _fallback_view(job: Job, snapshot_step: int | None) -> FallbackStatus | None:
    """Describe where the job would continue if only this snapshot were left, or none."""
    point = find_resume_point(job, snapshot_step)
    if point is None:
        return None

    text = describe_point(point)
    if point.obstacle is Obstacle.NOT_SAVED_YET:
        # The usual text, "zrun has not saved this training yet", would be wrong beside an existing snapshot.
        text = "start over from step 1, because there is no checkpoint yet"
    return {"source": point.source.value, "step": point.step, "tier": point.tier or None, "text": text}


def _has_several_hosts(job: Job) -> bool:
    """Return whether the attempt spans several machines. Nodes may share one, and an unknown host counts as another."""
    assignments = job.latest_attempt.assignments if job.latest_attempt is not None else ()
    return any(not other.host or other.host != assignments[0].host for other in assignments[1:])


def _has_changed_nodes(job: Job) -> bool:
    """Whether the current attempt runs on several hosts, and not on the nodes of the previous one."""
    if len(job.attempts) < 2:
        return False
    previous, current = job.attempts[-2:]
    return _has_several_hosts(job) and current.nodes != previous.nodes


def describe_point(point: ResumePoint) -> str:
    """Complete the sentence "The job would …"."""
    if point.obstacle is Obstacle.NOT_ACCEPTED:
        return "fail again, unless the error is fixed or restart.args makes the script load its checkpoint"

    if point.obstacle is Obstacle.OLDER:
        return f"go back to an older checkpoint, as the last restart did, unless the script now loads {point.path}"

    if point.has_failed_start:
        return f"rely on the script to load {point.path}; a restart has failed before its first step"

    # `origin` is a checkpoint from before the job. A script that has read it evidently has its own way to resume.
    if point.obstacle in {Obstacle.NO_KNOWN_WAY, Obstacle.EXPORT} and point.origin:
        text = f"rely on the script, which read {point.origin} at its start, to load its newest save"
        if point.obstacle is Obstacle.EXPORT:
            text += ", without the optimizer's state"
        return text

    if point.obstacle is not None:
        # "as far as zrun knows" follows without a comma, unlike "because" and "unless".
        separator = " " if point.obstacle is Obstacle.NO_OPTIMIZER else ", "
        return f"start over from step 1{separator}{_OBSTACLES[point.obstacle].format(path=point.path)}"

    if point.source is ResumeKind.ZRUN:
        text = f"resume from zrun's {'snapshot' if point.tier == 'memory' else 'checkpoint'} of step {point.step}"
    else:
        text = f"resume from the script's checkpoint of {name_step(point.step, point.origin)}"
        if point.how:
            text += f", {point.how}"
    return f"{text}, without {', '.join(point.missing)}" if point.missing else text
