"""Ends a job whose ranks have provably taken different paths, if a retry would train from step 1 again.

Ranks take *different paths* if they run different code and so call different collectives, as with an all-reduce under
`if rank == 0`. A retry from step 1 would repeat all the work, most likely to reach the same disagreement. A retry that
may resume is cheap, and is still made.

The job also ends if the ranks part right after the script's first save, since each save would then cost a restart.
"""

from typing import Final

from zrun.core.resume_point import Obstacle
from zrun.decisions.job.recovery.requests import asks_for_restarts
from zrun.decisions.job.recovery.resume_point import find_resume_point
from zrun.decisions.job.state import Incident, Job
from zrun.decisions.root_cause.disagreement import ranks_disagree

_NO_RESUME: Final = frozenset({Obstacle.NO_CHECKPOINT, Obstacle.IGNORED, Obstacle.NOT_ACCEPTED})
"""With any other obstacle, there may be a snapshot, or a save that the script loads by itself."""


def reason_not_to_start_over(job: Job, incident: Incident) -> str:
    """Return why this incident is not retried, or "" if the rule does not apply or the user has asked for restarts."""
    if asks_for_restarts(job, incident.verdict):
        return ""
    if _is_proved_disagreement(incident) and _would_start_over(job):
        return "not retried: a restart would train from step 1, and the ranks would probably disagree again"
    if _is_proved_disagreement(incident) and _has_ended_at_first_save(job):
        return "not retried: the ranks disagreed right after the script's first save, and probably would after each"
    return ""


def _is_proved_disagreement(incident: Incident) -> bool:
    stall = incident.suspected
    if incident.verdict is None or not ranks_disagree(incident.verdict, stall, incident.roll):
        return False
    # `roll` compares the ranks' collectives at the time of a failure, and gives reasons if they do not match.
    has_mismatch = incident.roll is not None and bool(incident.roll.because)
    return has_mismatch or (stall is not None and stall.provable)


def _would_start_over(job: Job) -> bool:
    attempt = job.latest_attempt
    if attempt is None or attempt.protection is None:  # its ranks have not said whether zrun saves them
        return False
    point = find_resume_point(job)
    if point is None or point.obstacle not in _NO_RESUME:
        return False
    # A script that has resumed before may save where zrun cannot see it.
    return not (point.origin or attempt.resumed_step)


def _has_ended_at_first_save(job: Job) -> bool:
    attempt = job.latest_attempt
    if attempt is None or job.script_save is None or job.script_save_count != 1:
        return False
    if attempt.resumed_step or attempt.protection is None or attempt.protection.saver:
        return False
    return job.script_save.attempt == attempt.number and job.script_save.save.step >= attempt.highest_completed_step
