"""Warns if a resumed script has other numbers of torch's hooks, such as forward hooks, than it had at the save.

AttributeState stores the counts of hook_counts.py beside its records of the attributes.
"""

from typing import Any, Final

from zrun.core import env
from zrun.core.strings.commands import quote_command
from zrun.restart.resume.model_changes import NOT_RESTORED
from zrun.state.attributes import hook_counts
from zrun.state.attributes.attributes import Attributes
from zrun.watch.rank.context import current_rank

_HOOKS: Final = "hooks"
"""The state's key for the counts of torch's hooks, such as forward hooks. Unlike an attribute's path, it has no dot."""
_HOOKS_HINT: Final = (
    "Register hooks when training begins. If a restored flag keeps the script from registering one again, exempt the "
    "flag with --set checkpoint.transient=NAME; {describe} lists the restored attributes."
)


class HookCheck:
    """Compares the saved counts with those at the end of the restore, and after the first resumed step."""

    def __init__(self, finder: Attributes) -> None:
        self._finder = finder
        self._saved_counts: dict[str, int] | None = None
        """How many of torch's hooks were registered at the save. None unless a restored state has these counts."""
        self._resumed_counts: dict[str, int] | None = None
        """How many hooks were registered at the end of the restore."""

    def add_counts(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return the state to save, with the current counts."""
        hooks = hook_counts.count_hooks(self._finder)
        return state | ({_HOOKS: hooks} if hooks else {})

    def take_counts(self, state: dict[str, Any]) -> None:
        """Remove the counts from a loaded state, and keep them."""
        # A state has no counts if there were no hooks, or if it is from a release that did not count them. Only
        # releases that count them write the key "outline" into records. Without either sign, nothing is compared.
        counted = _HOOKS in state or any("outline" in record for record in state.values())
        self._saved_counts = state.pop(_HOOKS, {}) if counted else None

    def restore_ended(self) -> None:
        self._resumed_counts = hook_counts.count_hooks(self._finder)

    def first_step_ended(self) -> None:
        if self._saved_counts is not None and self._resumed_counts is not None:
            now = hook_counts.count_hooks(self._finder)
            for difference in hook_counts.differences(self._saved_counts, self._resumed_counts, now):
                hint = _HOOKS_HINT.format(describe=quote_command("describe", env.get(env.JOB)))
                current_rank().report_risk(NOT_RESTORED, f"after the resume, {difference}", hint)
