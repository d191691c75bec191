"""Completes the commands that a message suggests. Without an id, a command applies to the user's newest job."""

import re
from typing import Final

_WITHOUT_JOB: Final = re.compile(r"`zrun (describe|incidents|logs|resume)(?=`)")


def add_job_id(text: str, job: str) -> str:
    """Turn `zrun resume` into `zrun resume JOB`, or add no id if `job` is "".

    Pass only zrun's own words, and never a text that quotes the user's, such as a script's error.
    """
    return _WITHOUT_JOB.sub(lambda match: f"{match[0]} {job}", text) if job else text
