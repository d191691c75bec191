"""Saves and restores what a training under Trainer or Lightning keeps in attributes, such as a callback's counter.

This is the integrations' entry point. An *owner* is an object whose attributes are saved, and the state has one record
for each path `owner.attribute`. `AttributeSaver` chooses what to save, and `Restoration` what to put back.

An attribute is normally saved once it differs from its *baseline*, the value that the set-up or a *start hook* gave it.
Start hooks are the callbacks for the start of training and of an epoch.

Some values are saved even if they never change, because a restart might compute them differently. Which ones depends on
what has set them:

    the set-up                        small tensors, since one such as a random projection may not be seeded
    a hook at the start of training   all tensors, since a copy of the initial weights would get the restored ones
    a hook in the first epoch         all values, since a resume may begin in a later epoch
"""

import re
from contextlib import suppress
from typing import Any, Final

import torch

from zrun.core.errors import CheckpointError
from zrun.state.attributes import edits
from zrun.state.attributes.attributes import Attributes
from zrun.state.attributes.clocks import Clocks
from zrun.state.attributes.fingerprints import is_stateful
from zrun.state.attributes.hook_check import HookCheck
from zrun.state.attributes.loaded_attributes import LoadedAttributes
from zrun.state.attributes.method_source import MethodSource
from zrun.state.attributes.records import Serializer
from zrun.state.attributes.restoration import Restoration
from zrun.state.attributes.saver import AttributeSaver, SaveRule
from zrun.state.attributes.summary import write_summary
from zrun.state.attributes.survey import AttributeSurvey
from zrun.state.attributes.unsavable import Unsavable
from zrun.watch.objects.digests import is_dense
from zrun.watch.objects.shards import is_sharded
from zrun.watch.rank.context import current_rank

__all__ = ["AttributeState", "LoadedAttributes"]

_SMALL_BYTES: Final = 16 << 20
"""Smaller tensors are saved even if they never change, because the script may not have seeded them."""


class AttributeState:
    """Saves and restores the attributes that `finder` lists, as an extra of the training's state.

    The hooks for the start of training and of an epoch run again after a resume, create objects and reset values. So
    a resume takes several calls from the framework's integration:

    1. `load_state_dict` only keeps the records, such as `callback.count` = 70.
    2. A start hook sets `self.count = 0`, and `apply(final=False)` sets it to 70. This may happen several times.
    3. `apply(final=True)` sets it once more before training goes on, and reports what could not be restored.

    Args:
        finder: Walks over the owners. Each walk gives a *survey* of their attributes.
        data: The name of the owner that holds the data. Its tensors are not saved unless they change, because they may
            be this rank's part of the data.
        restores_state_dicts: The framework's own checkpoint restores the owners' state_dict().
        loaded: The attributes that the framework has set while it loaded its own checkpoint.

    """

    zrun_stored_name: Final = "Holdings"
    """The name under which checkpoints know this class."""

    def __init__(
        self,
        finder: Attributes,
        *,
        data: str = "",
        restores_state_dicts: bool = False,
        loaded: LoadedAttributes | None = None,
    ) -> None:
        self.pending_records: dict[str, Any] = {}
        """The loaded records, until the final `apply`."""

        self._finder = finder
        self._loaded = loaded or LoadedAttributes()
        self._method_source = MethodSource()  # reads the code of the owners' methods
        self._clocks = Clocks(self._method_source)  # recognizes attributes that hold a reading of a clock
        self._unsavable = Unsavable(finder, restores_state_dicts=restores_state_dicts)
        self._saver = AttributeSaver(finder, Serializer(finder, self._clocks), self._loaded, self._unsavable)

        self._has_begun_epoch = False
        self._has_stepped = False
        self._restoration: Restoration | None = None
        self._torch_hooks = HookCheck(finder)
        """Checks torch's hooks, such as a module's forward hooks. They are unrelated to start hooks."""

        # The first baseline is what the set-up has made.
        def is_saved_unchanged(path: str, tensors: list[torch.Tensor]) -> bool:
            return _is_small(tensors) and not path.startswith(f"{data}.")

        survey = self._saver.take_baseline(is_saved_unchanged, by_hook=False)
        self._setup_outlines = self._describe_setup_values(survey)
        self.unsavable_reason = self._unsavable.reason_to_give_up
        """Names a value that the framework's checkpoint restores, but that zrun cannot save, or is None.

        From the first epoch on, `state_dict` then raises. This is a plain copy, because it is read in every step.
        """

    def training_began(self) -> None:
        """Call after start hooks that ran on restored weights. Of the values that they set, save those with tensors."""
        self._start_hooks_ran(is_saved_unchanged=lambda _path, tensors: bool(tensors))

    def epoch_began(self) -> None:
        """Call after an epoch's start hooks. Save all values that they have set in the first epoch."""
        if not self._has_begun_epoch:
            self._has_begun_epoch = True
            self._unsavable.reports_risks = True
            self._start_hooks_ran(is_saved_unchanged=lambda _path, _tensors: True)

    def _start_hooks_ran(self, is_saved_unchanged: SaveRule) -> None:
        """Add what the hooks have set to the baseline. The rule picks the values to save even if they never change."""
        # An object that the restore has built does not count as the hooks' work, since the next restart will lack it.
        built = self._restoration.built_paths if self._restoration is not None else set()
        try:
            self._saver.take_baseline(is_saved_unchanged, by_hook=True, built_by_restore=built)
        finally:
            self.unsavable_reason = self._unsavable.reason_to_give_up

    def step_ended(self) -> None:
        """After the first step only, record what was restored, and compare torch's hooks with those at the save."""
        if self._has_stepped:
            return
        self._has_stepped = True
        self._write_summary()
        self._torch_hooks.first_step_ended()

    def _describe_setup_values(self, survey: AttributeSurvey) -> dict[str, Any]:
        """Describe the values that the set-up has made, so that a resume notices an edit of the script."""
        if self._loaded.was_loaded:
            return {}  # the framework's checkpoint has overwritten what the set-up made

        outlines = {}
        for path, entry in survey.attributes.items():
            with suppress(Exception):  # an object may have no state yet
                outlines[path] = edits.outline(entry.value.state_dict() if is_stateful(entry.value) else entry.value)
        return outlines

    # Saving

    def find_owners(self) -> dict[str, Any]:
        """Return the top-level owners by name."""
        return self._finder.owners()

    def state_dict(self) -> dict[str, Any]:
        try:
            state = self._saver.make_records(self._setup_outlines)
        finally:
            self.unsavable_reason = self._unsavable.reason_to_give_up
        if self.unsavable_reason is not None and self._has_begun_epoch:
            raise CheckpointError(self.unsavable_reason)
        return self._torch_hooks.add_counts(state)

    # Restoring

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.pending_records = dict(state)
        self._torch_hooks.take_counts(self.pending_records)
        self._restoration = Restoration(
            self._finder, self.pending_records, self._setup_outlines, self._method_source, self._clocks
        )

    def apply(self, *, final: bool, quiet: bool = False) -> None:
        """Put the restored state into the attributes. The `final` call reports what does not fit, unless `quiet`."""
        restoration = self._restoration
        if restoration is None or restoration.is_over:
            return

        saver = self._saver
        # A value that could not be saved counts as missing, unless this process has made it again by itself.
        set_by_this_process = saver.left_to_hooks | saver.paths_to_save
        # What has been restored must also be in every later save, even if it never changes again.
        saver.paths_to_save |= restoration.apply(recreated=set_by_this_process, final=final)
        if final:
            self.pending_records = {}
            self._torch_hooks.restore_ended()
            self._write_summary()
            restoration.report(quiet=quiet)

    def zrun_copies_later(self, name: str) -> bool:
        """Whether `apply` copies this saved tensor, so that it need not take up memory on the device until then."""
        # A tensor's name includes the form of its record, as in `.../callback.ema/state/weight`. `apply` copies the
        # forms "tensors" and "module". The form "state" goes to the object's own load_state_dict() instead.
        form = re.search(r"/(state|tensors|module)(/|$)", name)
        return form is not None and form[1] != "state"

    def _write_summary(self) -> None:
        """Record for `zrun describe` what was restored, what was not, and what zrun sees only in part."""
        if current_rank().rank == 0:
            write_summary(AttributeSurvey(self._finder, self._saver.is_late_object), self._restoration)


def _is_small(tensors: list[torch.Tensor]) -> bool:
    """Whether there are tensors, of at most _SMALL_BYTES together.

    Shards always count as small. Their sizes may differ by rank, and a checkpoint needs those of all ranks or of none.
    """
    return (
        any(map(is_sharded, tensors))
        or 0 < sum(tensor.nbytes for tensor in tensors if is_dense(tensor)) <= _SMALL_BYTES
    )
