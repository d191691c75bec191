"""Findings: what a detector has noticed about a running job, such as a slow loader or a leak. They decide nothing."""

from typing import Any, Final

import msgspec

MAX_PER_CODE: Final = 5
"""The number of subjects that one attempt reports with the same code. A thousand ranks may have the same problem."""


class Finding(msgspec.Struct, frozen=True):
    """One line for the user, with the figures behind it. Journals store it."""

    topic: str
    """`slow`, `growth` or `edited`: the label of its line, and its category in `notify.on`."""
    code: str
    """A stable kebab-case identifier."""
    text: str
    subject: str = ""
    """Tells findings with one code apart, such as those of two ranks."""
    hint: str = ""
    evidence: dict[str, Any] = {}
    over: bool = False
    """Withdraws the earlier finding with this code and subject, which no longer holds."""

    @property
    def key(self) -> str:
        return f"{self.code}:{self.subject}"


def is_new_finding(finding: Finding, known: dict[str, bool]) -> bool:
    """Return whether to journal the finding. `known` says for each key of the attempt whether it is over."""
    if finding.key in known:
        return finding.over != known[finding.key]
    with_same_code = sum(key.startswith(f"{finding.code}:") for key in known)
    return not finding.over and with_same_code < MAX_PER_CODE
