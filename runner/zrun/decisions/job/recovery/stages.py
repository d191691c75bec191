"""Spares a shell script's line that may only prepare data or evaluate.

Such a line, a *stage*, is a job because of what it imports (worker/command/stages.py). A restart would repeat its
output and its side effects, and its work may take any time. So until its first step, zrun only reports on it.
"""

from zrun.decisions.job.state import Job


def is_stage_before_training(job: Job) -> bool:
    if job.spec is None or not job.spec.is_stage:
        return False
    return not any(attempt.completed or attempt.last_step for attempt in job.attempts)
