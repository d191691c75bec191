"""Submit and control jobs from Python. See docs/reference/python-api.md."""

from zrun.client.job import Job, LogLine, Status, WaitTimeoutError
from zrun.client.submission import submit
from zrun.core.errors import ZrunError
from zrun.core.states import JobState

__all__ = ["Job", "JobState", "LogLine", "Status", "WaitTimeoutError", "ZrunError", "submit"]
