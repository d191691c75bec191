"""Ends an automatic restart with edited files, if its first step computes another loss from equal inputs.

Only the first repeated step counts. Its loss follows from the saved weights alone, whereas later ones also depend on
what many scripts do not restore, such as a scheduler.

The loss proves nothing if the loader augments at random, if the step draws from a generator that was not restored, or
if an unedited resume of this job has had another loss too.

A state that the script does not save, such as a recurrent model's, changes that loss too. So the check never ends a job
that asks for restarts, which would go on without zrun.
"""

import math
from typing import TYPE_CHECKING, Final

from zrun.formats.script_saves.history import SaveId
from zrun.formats.step_records import Part, StepRecord
from zrun.restart.verify.edits import edits_of
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.step_inputs import StepInputs

if TYPE_CHECKING:
    from zrun.restart.verify.own_generators import OwnGenerators

_CLEAR_DIFFERENCE: Final = 0.05
_LEAST_DIFFERENCE: Final = 5e-4
"""A small loss often carries the rounding errors of larger terms."""
_LOSS_DIFFERED: Final = "loss-differed"
"""A ledger event: a resume without any edit has had another loss, so that proves nothing in this job."""


class FirstRepeat:
    """Call `note_generators` when the first batch is there, and `compare_loss` before the first update is saved."""

    def __init__(self, rank: RankContext) -> None:
        self._edits = edits_of(rank)
        self._may_end_job = not rank.settings.restarts_requested
        self._own_generators: OwnGenerators | None = None

    def note_generators(self) -> None:
        if self._edits.unaccepted():
            from zrun.restart.verify.own_generators import OwnGenerators  # it imports torch

            self._own_generators = OwnGenerators()

    def compare_loss(self, before: StepRecord, now: StepRecord, name: str, attempt: int, *, is_equal: bool) -> None:
        """Compare the loss `name` with that of `attempt`. `is_equal` says that the inputs are known to be the same.

        The global generators must be as they were.
        """
        old = before.parts.get(Part.LOSSES, {}).get(name)
        new = now.parts.get(Part.LOSSES, {}).get(name)
        # A loss that was not finite may be the very thing that the edit has fixed.
        if not isinstance(old, float) or not isinstance(new, float) or not math.isfinite(old):
            return
        if math.isclose(old, new, rel_tol=_CLEAR_DIFFERENCE, abs_tol=_LEAST_DIFFERENCE):
            return

        if not self._edits.any_since(attempt):
            self._edits.record(_LOSS_DIFFERED)
            return
        if not is_equal or self._own_generators is None or self._own_generators.were_used():
            return
        has_differed_before = any(entry["event"] == _LOSS_DIFFERED for entry in self._edits.read_ledger())
        if self._may_end_job and self._edits.are_unaccepted_since(attempt) and not has_differed_before:
            self._edits.end_job(f"step {now.step} now has a loss of {new:.4g} instead of {old:.4g} on the same data")


class PlainFirstRepeat:
    """Gathers the evidence in a loop without a Session or a framework."""

    def __init__(self, rank: RankContext) -> None:
        self.step = 0
        """The step that `compare` is due for, or 0."""
        self._attempt = 0
        self._records: dict[int, StepRecord] = {}
        self._edits = edits_of(rank)
        self._inputs = rank.part(StepInputs)
        self._check = FirstRepeat(rank)
        # The script reads its first batch before zrun knows whether it has resumed.
        if self._edits.is_automatic_restart:
            self._inputs.begin(self._at_first_batch)

    def _at_first_batch(self) -> None:
        if self._edits.unaccepted():
            self._check.note_generators()
        else:
            self._inputs.end()

    def expect(self, save: SaveId, records: dict[int, StepRecord]) -> None:
        """Call once the weights are known to be those of `save`. `records` are those of the steps after it."""
        if save.step + 1 in records:
            self.step = save.step + 1
            self._attempt = save.attempt
            self._records = records

    def compare(self, now: StepRecord) -> None:
        before = self._records[self.step]
        following = self._records.get(self.step + 1)
        self.step = 0
        self._records = {}
        is_equal = _has_equal_inputs(before, self._inputs.end())
        has_equal_scale = before.parts.get(Part.SCALER) == now.parts.get(Part.SCALER)
        if has_equal_scale and _has_equal_draws(before, following, now):
            self._check.compare_loss(before, now, "loss", self._attempt, is_equal=is_equal)


def _has_equal_inputs(before: StepRecord, digests: str) -> bool:
    """Whether the loop has read the recorded batches. Those that a resumed script skips come first."""
    recorded = before.parts.get(Part.INPUTS, {}).get("batches")
    return bool(recorded) and f" {digests}".endswith(f" {recorded}")


def _has_equal_draws(before: StepRecord, following: StepRecord | None, now: StepRecord) -> bool:
    """Whether each global generator is as it was, or was idle between the recorded step and the `following` one."""
    old = before.parts.get(Part.GENERATORS, {})
    later = {} if following is None else following.parts.get(Part.GENERATORS, {})
    new = now.parts.get(Part.GENERATORS, {})
    return bool(old) and all(state in (new.get(name), later.get(name)) for name, state in old.items())
