"""Decides what follows from an attribute that cannot be saved, such as one that holds a lock.

Normally that is reported as a risk. But if the framework's own checkpoint restores the attribute, a resume from zrun's
state would be the worse one, so zrun gives up saving.
"""

import re
from collections.abc import Callable
from typing import Any, Final

from torch import nn

from zrun.restart.verify.results import FoundRisk, Risk
from zrun.state.attributes.attribute_values import can_be_built
from zrun.state.attributes.attributes import SELF, Attributes, owner_of
from zrun.state.attributes.survey import AttributeSurvey
from zrun.state.data.object_access import attributes_of
from zrun.state.data.walker import Found
from zrun.watch.rank.context import current_rank

HINT: Final = (
    "Create objects before the first step, and keep their state in numbers, strings, tensors and containers of these. "
    "If it does not carry over between steps, exempt it with --set checkpoint.transient=NAME."
)


class Unsavable:
    """Reports unsavable attributes, or sets `reason_to_give_up` for the saver to act on.

    An attribute's *owner* is the object that has it, such as a callback. The `finder` knows the owners' classes, and
    which names the script's load hooks, such as `on_load_checkpoint`, may set.

    With `restores_state_dicts`, the framework's checkpoint also restores the state_dict() of callbacks and the like.
    """

    def __init__(self, finder: Attributes, *, restores_state_dicts: bool) -> None:
        self.reason_to_give_up: str | None = None
        self.reports_risks = False
        """Set when the first epoch begins. Until then, nothing has changed during training."""
        self._finder = finder
        self._restores_state_dicts = restores_state_dicts

    def report(self, entry: Found, reason: str, *, framework_restores: bool = False) -> None:
        """Report an attribute that cannot be saved, or give up saving if the framework's checkpoint restores it.

        The `entry` has a `path` such as `callback.meter.lock`, and the `key` `lock`. `reason` begins with that key.
        """
        owner = owner_of(entry)
        label = type(owner).__name__
        if entry.key == SELF:  # it stands for the object's own state_dict()
            framework_restores = self._restores_state_dicts
        elif not self._finder.load_hook_names.isdisjoint(re.findall(r"\.(\w+)", entry.path)):
            # A load hook of the script sets this attribute, or one of the attributes that hold it.
            framework_restores = True

        if framework_restores:
            self.reason_to_give_up = f"{label}.{reason}, and the framework's checkpoint restores it"
        elif self.reports_risks and entry.key not in self._finder.names(owner).framework_only_names:
            # Only the script's attributes are reported, not those that the framework's own methods alone mention.
            name = "state_dict()" if entry.key == SELF else entry.key
            message = f"{label}.{name} changed during training but is not saved"
            FoundRisk(Risk.STATE_NOT_SAVED, message, f"{label}.{reason}. {HINT}").report(current_rank())

    def report_unreachable(
        self, survey: AttributeSurvey, records: dict[str, Any], is_late: Callable[[str, Any], bool]
    ) -> None:
        """Report the objects that the survey has not reached, and the late ones that a restart could not build.

        The `survey` is one walk over the script's objects, and `records` has the saved attributes by path. An object
        `is_late` if training has created it. A restart must then build it, which needs records of all its attributes.
        """
        if not survey.is_complete and self.reports_risks:
            # Name the last place at which the walk has hit a limit.
            last_path = next(reversed(survey.partly_examined_values))
            message = f"the script holds too many objects, so the attributes in {last_path} are not saved"
            FoundRisk(Risk.STATE_NOT_SAVED, message, HINT).report(current_rank())

        for path, entry in survey.owners.items():
            owner = entry.value
            # Top-level objects, which have no holder, and modules are never built from their attributes.
            if entry.holder is None or isinstance(owner, nn.Module) or not is_late(path, owner):
                continue
            paths = (f"{path}.{name}" for name in attributes_of(owner))
            unsaved_paths = [
                member_path
                for member_path in paths
                if member_path not in records and not self._finder.is_exempt(member_path, owner)
            ]
            if unsaved_paths or not can_be_built(type(owner)):
                # The object may be an item, as in `self.meters[0]`. Report the nearest attribute, here `meters`.
                attribute = next(holder for holder in (entry, *entry.holders()) if holder.is_attribute)
                reason = f"{attribute.key} has a {type(owner).__name__} that is created after the first step"
                self.report(attribute, f"{reason} and cannot be built from its attributes")
