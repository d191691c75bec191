"""Resume risks: findings that a resumed job may differ from an uninterrupted one."""

from typing import Final

from zrun.core.error_codes import ErrorCode
from zrun.core.errors import ZrunError

WEIGHTS_NOT_RESTORED: Final = "weights-not-restored"
"""The one risk that always ends the job: zrun started a resume, and the weights are not those that were trained."""


class ResumeRiskError(ZrunError):
    """A resume risk was found that ends the job, as any does under `checkpoint.strict`."""

    code = ErrorCode.RESUME_RISK
