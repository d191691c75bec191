"""Tells the attempts that the user has requested from *automatic restarts*, which zrun begins on its own.

An attempt is requested by a launch, a requeue, a resume or `zrun restart`. Only an automatic restart is ended because
it would repeat a finished training, or because the user has edited the script for another training.
"""

from zrun.decisions.job.state import Job


def note_request(job: Job) -> None:
    if job.latest_attempt is not None:
        job.latest_attempt.is_next_requested = True


def find_requested_attempt(job: Job, number: int) -> int:
    """Return the latest requested attempt, given that attempt `number` begins now."""
    previous = job.latest_attempt
    return number if previous is None or previous.is_next_requested else previous.requested_attempt
