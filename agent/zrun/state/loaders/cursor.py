"""The data cursor, which returns a stream to a batch after a restart. Trainer, Lightning and Session all use it.

The cursor regularly takes a mark (see zrun.state.marks), and keeps the digests of the latest batches.

For example, a save after batch 1000 stores a mark from batch 900. A resume then seeks:

1. The cursor loads that mark, reads up to batch 997, and compares the digests.
2. The caller never gets those 997 batches, so they are `unread`. It reads and drops the last three itself.
3. If the seek has failed on any rank, all ranks instead read the epoch again from its start.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, Final

from zrun.core.guard import Guard
from zrun.core.hooks.patches import acquire
from zrun.core.strings.formatting import format_duration
from zrun.restart.verify.results import Risk
from zrun.state.data.sampler_state import has_state_dict
from zrun.state.loaders import dispatch, loader_seek, resampling
from zrun.state.loaders.loader_cursor import LoaderCursor
from zrun.state.loaders.loader_seek import Reading
from zrun.state.loaders.loader_workers import base_of
from zrun.state.loaders.outcome import Quality, SeekOutcome, combine, keeps_seek
from zrun.state.loaders.sources import is_stream
from zrun.watch.rank.context import current_rank
from zrun.watch.steps.training import training_of

FEATURE: Final = "data-cursor"

Gather = Callable[[Any], list[Any] | None]
"""Returns every rank's JSON value, or None if zrun's connection among the ranks has failed."""


class Cursor:
    """Follows `loaders` that are read together, if each is over a stream or has a state. Otherwise it does nothing.

        an epoch    begin_pass, [the framework iterates], state_dict, ..., end_pass
        a resume    load_state_dict, seek, [the framework iterates, and drops the last trained batches], ...

    Each loader has a LoaderCursor, which takes the marks at the `base_loader` inside the framework's wrappers. This
    class hands each of them its pass, and combines the outcomes of their seeks.

    `ends_training` says that the training lasts for whole passes. Each batch that a resume left unread would then add
    a step, so even a stream without a position is read again.
    """

    def __init__(self, loaders: Sequence[Any], gather: Gather | None = None, *, ends_training: bool = False) -> None:
        self.loaders = list(loaders)
        self.outcome = SeekOutcome(Quality.FAILED)
        """The worst outcome of the last seek on any rank.

        FAILED means that no seek has reached the position. DOUBTFUL means that the digests did not confirm it.
        """
        self._rank = current_rank()
        self._gather = gather
        self._guard = Guard("the data cursor", self._rank.warn)
        self._cursors: list[LoaderCursor] = []
        self._not_yet_iterated: list[LoaderCursor] = []
        """The cursors whose loader the framework has yet to iterate in this epoch."""
        self._saved: list[dict[str, Any]] = []
        """Each cursor's loaded state, until the seek uses it."""
        self._has_position = True
        """False if all of this rank's streams declare that they have none, so that a resume leaves them unread."""

        pairs = [(loader, _base_or_self(loader)) for loader in loaders]
        # A loader that is not over a stream qualifies only if it restores itself, as a bare StatefulDataLoader does.
        is_wanted = all(is_stream(base) or (base is loader and has_state_dict(base)) for loader, base in pairs)
        self._patches = acquire(FEATURE) if pairs and is_wanted else None
        """The hooks. None if the cursor is not needed for these loaders, or is switched off."""
        if self._patches is not None:
            with self._guard:
                self._cursors = [LoaderCursor(loader, base, self._patches) for loader, base in pairs]
                self._has_position = ends_training or any(map(resampling.has_position, loaders))
        self.is_used = bool(self._cursors)

    @property
    def has_reported_risk(self) -> bool:
        """Whether the last seek was kept although it failed its check."""
        return self.outcome.quality == Quality.DOUBTFUL and keeps_seek(self.outcome, strict=self._rank.settings.strict)

    @property
    def skips_reading(self) -> bool:
        """Whether the last seek has found that no rank's stream has a position to read up to."""
        return not self.outcome.has_position

    # Passes

    def begin_pass(self) -> None:
        """Follow the next pass over each loader.

        `__iter__` is hooked only until the framework has called it, so a later pass by a callback is left alone.
        """
        if self._patches is None:
            return
        with self._guard:
            self._not_yet_iterated = list(self._cursors)
            for cursor in self._cursors:
                self._patches.around("DataLoader.__iter__", self._iterate, on=type(cursor.base_loader))

    def _iterate(self, original: Callable[[Any], Iterator[Any]], loader: Any) -> Iterator[Any]:
        """Wrap a loader's `__iter__`: follow the pass if it is the epoch's first, and leave any other alone."""
        cursor = next((cursor for cursor in self._not_yet_iterated if cursor.base_loader is loader), None)
        if cursor is None:
            return original(loader)
        is_seek_to_come = any(saved.get("position") for saved in self._saved)
        if is_seek_to_come:
            return self._iterate_after_seek(loader)

        self._not_yet_iterated.remove(cursor)
        if not self._not_yet_iterated:
            self.close()
        return cursor.follow(partial(original, loader))

    def _iterate_after_seek(self, loader: Any) -> Iterator[Any]:
        """Put off the pass until its first read, because Trainer creates its iterator before the seek.

        As this is a generator, its body runs only at that read. Iterating the loader then enters `_iterate` again,
        which finds no seek to come, and follows the pass.
        """
        self.forget()
        yield from loader

    def end_pass(self) -> None:
        self.close()
        for cursor in self._cursors:
            cursor.end_pass()

    def close(self) -> None:
        """Remove the hooks that wait for a pass to begin. A running pass is still followed."""
        self._not_yet_iterated = []
        if self._patches is not None:
            self._patches.remove()

    def report_cost(self) -> None:
        """Report how long a resume would need to read the data again, for the job's status. Call after each read."""
        if self._cursors and self._rank.rank == 0 and self._has_position:
            seconds = sum(cursor.resume_cost_s() for cursor in self._cursors)
            training_of(self._rank).protection_reporter.note_reread(seconds)

    # Saving and resuming

    def state_dict(self, unread: int, batches: int) -> list[dict[str, Any]]:
        """Return the state after `batches` were trained on, of which a resume skips the first `unread`."""
        return [cursor.state_dict(unread, batches) for cursor in self._cursors]

    def load_state_dict(self, state: list[dict[str, Any]] | None) -> None:
        # The save has no marks, or is of another number of loaders. The resume then reads the epoch from its start.
        if state is None or len(state) != len(self._cursors):
            state = [{} for _ in self._cursors]
        self.end_pass()
        self._saved = state
        for cursor, saved in zip(self._cursors, state, strict=True):
            cursor.restore_counters(saved)

    def forget(self) -> None:
        """Drop the loaded position. No seek will follow."""
        self._saved = []

    def restores_workers(self) -> bool:
        """Return whether a seek will restore the streams' copies in all persistent loader workers."""
        pairs = zip(self._cursors, self._saved, strict=False)
        return bool(self._saved) and all(cursor.restores_workers(saved) for cursor, saved in pairs)

    def seek(self, unread: int, reset: Callable[[], None], reading: Reading = nullcontext) -> bool:
        """Have the next pass begin after `unread` batches, and return True; or else have it begin at the start.

        With `gather`, this is collective.

        Args:
            unread: How many batches to skip. The caller must drop at least one more.
            reset: Returns the generators and the datasets' attributes to the start of the epoch, after a failed seek.
            reading: Surrounds each read.

        """
        # A `track` counts the batches of a running pass. If a wrapper has begun one already, it is too late to seek.
        is_too_late = any(cursor.track is not None for cursor in self._cursors)
        cursors_with_state = [] if is_too_late else list(zip(self._cursors, self._saved, strict=False))
        self._saved = []
        self.close()

        # A rank that has nothing to seek must still take part in the agreement.
        outcomes = []
        if unread:
            outcomes = [loader_seek.seek(cursor, saved, unread, reading) for cursor, saved in cursors_with_state]
        self._agree_on_outcome(outcomes)

        # A failed seek is never kept. A doubtful one is, if reading again would take long and the job is not strict.
        is_kept = keeps_seek(self.outcome, strict=self._rank.settings.strict)
        if is_kept:
            self._omit_set_epoch()
        else:
            self._return_to_start(cursors_with_state, reset, reading)

        if outcomes:
            self._report(unread, is_kept=is_kept)
        if not is_too_late:
            self.begin_pass()
        return is_kept

    def _agree_on_outcome(self, outcomes: list[SeekOutcome]) -> None:
        """Set `outcome` to the worst of all loaders on all ranks. No seek at all, or a failed gather, is FAILED."""
        self.outcome = combine(outcomes or [SeekOutcome(Quality.FAILED)])._replace(has_position=self._has_position)
        if self._gather is not None:
            rank_outcomes = self._gather(self.outcome) or [SeekOutcome(Quality.FAILED)]
            self.outcome = combine([SeekOutcome(*values) for values in rank_outcomes])

    def _omit_set_epoch(self) -> None:
        """Keep Accelerate from calling set_epoch() as its pass begins, which could return the stream to its start."""
        if self._patches is not None:
            for loader in self.loaders:
                dispatch.omit_set_epoch(loader, self._patches)

    def _return_to_start(
        self, pairs: list[tuple[LoaderCursor, dict[str, Any]]], reset: Callable[[], None], reading: Reading
    ) -> None:
        """Undo the seeks that have begun a pass, and put every stream at the start of its epoch."""
        if any(cursor.track is not None for cursor, _ in pairs):
            for cursor, _ in pairs:
                cursor.undo_seek()
            reset()
        for cursor, saved in pairs:
            loader_seek.rewind(cursor, saved, reading, reset)

    def _report(self, unread: int, *, is_kept: bool) -> None:
        rank = self._rank
        reason = self.outcome.reason
        if self.has_reported_risk:
            rank.report_risk(
                Risk.INEXACT_RESUME,
                f"{reason}, so some samples may be omitted or repeated",
                f"zrun kept the seek, because reading the epoch again would take {format_duration(self.outcome.read_s)}"
                ". Include any shuffle buffer and random state in state_dict(), or set checkpoint.strict.",
            )
        elif is_kept and rank.rank == 0:
            rank.say_in_log(f"a seek has skipped {unread:,} batches of the data")
        elif reason and rank.rank == 0 and not self.skips_reading:
            rank.say_in_log(f"reading the data again from the start of the epoch: {reason}")

    def load_unchecked(self, states: Sequence[Any], position: int) -> None:
        """Have the next pass continue from the loaders' own states, as a release up to 0.5.0 has saved them."""
        self.forget()
        self.end_pass()
        if self._cursors:
            for cursor, state in zip(self._cursors, states, strict=True):
                cursor.load_unchecked(state, position)
        else:
            for loader, state in zip(self.loaders, states, strict=True):
                loader.load_state_dict(state)
        self.begin_pass()


def _base_or_self(loader: Any) -> Any:
    """Return the DataLoader inside any wrappers, unless the wrapper is a loader with a state of its own."""
    base = base_of(loader)
    # Accelerate's wrapper always has a state_dict(), but the state is that of the loader inside it.
    is_accelerate_wrapper = getattr(loader, "__dict__", {}).get("base_dataloader") is base
    if base is None or (has_state_dict(type(loader)) and not is_accelerate_wrapper):
        return loader
    return base
