"""Completes the commands that a message suggests. Without an id, a command applies to the user's newest job."""

import re
from typing import Final

_WITHOUT_JOB: Final = re.compile(r"`zrun (describe|incidents|resume)(?=`)")


def add_job_id(text: str, job: str) -> str:
    """Turn `zrun resume` into `zrun resume JOB`, in a text that was written without knowing the job. "" adds no id."""
    return _WITHOUT_JOB.sub(lambda match: f"{match[0]} {job}", text) if job else text
