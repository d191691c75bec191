"""Connects a Session to the script's own DataLoader, and returns that loader to its saved position in a resume.

The position is an epoch and a batch within it. To resume at batch 30 of epoch 2, the sampler and the generators are
reset to their state at the start of epoch 2, which reproduces its order, and 30 batches are skipped.

The Session calls `attach`, `note_plan` and, after the restore, `seek`. For each epoch it then calls `begin_epoch`,
`upcoming` and `read` per step, and `end_epoch`. A save takes `cursor` and `sampler_state`.
"""

from collections.abc import Callable, Iterable
from dataclasses import asdict
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader

from zrun.core import env
from zrun.core.batches.batch_id import BatchId, batch_digest, ordinal_of
from zrun.core.batches.data_cursor import DataCursor
from zrun.core.errors import UsageError
from zrun.core.guard import CheckGuard
from zrun.formats.batches.records import StreamBatch
from zrun.restart.verify.results import FoundRisk, Risk, stream_differs
from zrun.state.components import rng
from zrun.state.components.progress import Progress
from zrun.state.data import loader_parts, passes
from zrun.state.data.passes import EpochPlan, IndexedPass
from zrun.state.data.seeding import GlobalSeeds
from zrun.state.data.shares import Share
from zrun.state.loaders import dispatch, resampling
from zrun.state.loaders.cursor import Cursor
from zrun.state.loaders.saved_workers import is_running
from zrun.state.resize import dealing
from zrun.state.resize.resizer import Resizer
from zrun.state.session.epoch_seeding import EpochSeeding
from zrun.state.session.epoch_shuffle import EpochShuffle
from zrun.state.session.feeder import Feeder
from zrun.state.session.script_loader import ScriptLoader
from zrun.state.session.split_check import check_split
from zrun.state.session.stream_pass import StreamPass
from zrun.watch.objects.digests import sampled_digest
from zrun.watch.objects.global_states import preserve_states
from zrun.watch.objects.indices import describe_indices
from zrun.watch.rank.consensus import Consensus
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.mesh import DataParallel


class _NextBatch(NamedTuple):
    """The batch that was next when the state was saved. If a resume finds another one there, the data has changed."""

    position: int
    digest: int


def _ignore_order(_has_whole_order: bool) -> None:
    """Take the place of `keep_shuffle_draws`, so that the script's generators do not advance."""


class DataLoaderFeeder(Feeder):
    """Reads a DataLoader, or an iterable dataset of batches such as a WebLoader. It also saves the position.

    The first `read` of an epoch opens a pass, which reads that epoch, and `end_epoch` drops it. With a map-style
    dataset, a pass can usually skip batches by index, without loading them. Any other loader is a *stream*, which must
    seek with a saved state, or read up to its position.
    """

    kind = "dataloader"
    has_epochs = repeats = True
    """The script may use `epochs()`, and `steps()` goes on to the next epoch when one ends."""

    def __init__(self, context: RankContext, loader: Any) -> None:
        self._data = ScriptLoader(loader)
        super().__init__(context)
        self.source = self
        """The object that a save asks for `cursor` and `sampler_state`."""
        self.dataloader = self._data.base_loader
        self.dataset: Any = self._data.dataset
        self.sampler = self._data.sampler
        self._shuffle = EpochShuffle(self._data)
        """Repeats an epoch's order. Its `saved` holds the restored `sampler_state()`, until a pass opens with it."""
        self._seeding = EpochSeeding(context, self.generators)
        """Provides the seeds of each epoch and each read."""
        self._length = loader_parts.length_of(loader)

        self.epoch = self.batch_index = 0
        self._begun_epoch = -1
        """The last epoch that `before_step` has begun."""
        self._ordinal = 0
        """How many batches have been read or skipped, over all epochs."""
        self._quarantined: frozenset[str] = frozenset()
        """The ids of the batches that the job skips, because they have caused faults."""
        self._inherited_quarantine: list[str] = []
        """The batches that were quarantined by another job, from whose checkpoint this job has started."""
        self._pass: IndexedPass | StreamPass | None = None
        self._expected_batch: _NextBatch | None = None
        """The batch that was next at the save. It is set in a resumed epoch, until the pass has come to it."""
        self._has_compared_ranks = False
        self._digest = CheckGuard("the check of the data's order", context.warn).wrap(sampled_digest)
        """Returns the digest of a batch's indices, or of a stream's batch. After an error, it returns None."""

        self._resizer = Resizer(context)
        """Moves the position if the global batch has changed since the save."""
        self._step_limit: int | None = None
        """The limit that the script has passed to `steps()`, if any."""
        self._planned_steps: int | None = None
        """The length of the whole training, if it is known."""
        self.recent_epochs: list[int] = []
        """The values that the dataset may have from set_epoch(), which the audit ignores."""

    @property
    def length(self) -> int | None:
        return self._length

    @property
    def position(self) -> tuple[int, int]:
        return self.epoch, self.batch_index

    def attach(self, replica: DataParallel, rank: int, world_size: int, *, epoch_loop: bool) -> dict[str, Any]:
        """Bind the loader to this rank, and return the fields that a checkpoint must match. Collective.

        `replica` is the rank's place among the data-parallel ranks. `epoch_loop` says that the script uses `epochs()`.
        """
        self._epochs_end_together = self._data.can_skip_by_index or epoch_loop
        """All ranks end an epoch at the same step."""
        self._seeding.note_script_seeds()
        self._replica = replica
        self._ranks = Consensus(rank, world_size)
        # With Accelerate's dispatcher, rank 0 reads for all. Only then do ranks depend on each other's seek.
        gather = self._ranks.gather if dispatch.is_dispatcher(self._data.loader) else None
        stream_loaders = [] if self._data.can_skip_by_index else [self._data.loader]
        self._streams = Cursor(stream_loaders, gather, ends_training=epoch_loop)
        """Saves the state of a stream, and seeks with it. It is unrelated to `cursor()`, which has only counters."""
        # A saved batch index is valid only while this layout stays the same.
        self._layout = [world_size, replica.size, self.length]
        # A stream's workers each make their own batches, so its order also depends on these two settings.
        if not self._data.can_skip_by_index:
            self._layout += [getattr(self._data.base_loader, name, None) for name in ("num_workers", "batch_size")]

        self._compare_loaders()
        self._report_unsaved_state()
        # The 1 is the accumulation: a Session's step takes one batch.
        self._batching = dealing.describe(self._data.loader, replica.size, 1, self.length)
        return {"data": self._fingerprint, "order": self.kind, "batching": asdict(self._batching)}

    def _compare_loaders(self) -> None:
        """Check the ranks' lengths, adopt rank 0's name for the data, and note whether all have the same seeds."""
        name = self._data.fingerprint()
        seeds = self._digest([torch.initial_seed(), self._shuffle.order_state.state_dict()["generators"]])
        names, lengths, all_seeds = zip(*self._ranks.gather([name, self.length, seeds]), strict=True)
        if len(set(lengths)) > 1 and self._data.can_skip_by_index:
            raise UsageError(
                f"the DataLoader has different lengths on different ranks: {sorted(set(lengths), key=str)}",
                "all ranks must run the same steps; use a DistributedSampler, or truncate to the shortest",
            )
        self._fingerprint: str = names[0]
        self._shuffle.is_seeded_equally = seeds is not None and len(set(all_seeds)) == 1

    def _report_unsaved_state(self) -> None:
        if self._data.overrides_iter:
            self._report_inexact_resume(
                f"{type(self._data.base_loader).__name__} overrides __iter__ and may keep state",
                "use a plain DataLoader",
            )
        elif not self._data.can_skip_by_index and getattr(self._data.base_loader, "persistent_workers", False):
            self._report_inexact_resume(
                "persistent workers carry a stream's state across epochs",
                "shuffle by the epoch instead of by that state: give the dataset a set_epoch(epoch) that seeds its "
                "shuffle, and call it before each epoch. Only then set persistent_workers=False, or all epochs may "
                "get one order",
            )

    def _report_inexact_resume(self, message: str, hint: str) -> None:
        self._context.report_risk(Risk.INEXACT_RESUME, message, hint)

    # Saving

    def components(self) -> dict[str, Any]:
        """The objects to audit for unsaved state."""
        # A resume reproduces the state of these datasets, by reading them again or through their `state_dict()`.
        is_dataset_saved = self._data.is_iterable or self._data.is_stateful
        return {
            "dataset": None if is_dataset_saved else self.dataset,
            "collate_fn": getattr(self._data.base_loader, "collate_fn", None),
        }

    def sampler_state(self) -> dict[str, Any]:
        """Return this rank's position and order.

        Each rank saves its own, whereas only rank 0's cursor is saved: streams may end their epochs at different steps.
        The state has these keys:

            "rank"      this rank's cursor, its seeds, and the Resizer's record
            "order"     the sampler's attributes and generators
            "origin"    only inside an epoch: the "order" and the global generators ("rng") at its start
            "next"      only inside an epoch: the position and digest of the next batch, to check the resume
            "streams"   the state with which a stream can seek
        """
        resizer_record = self._resizer.record(self.epoch, self.batch_index)
        rank_state = {
            "rank": {"cursor": self.cursor(), "seeds": list(self._seeding.script_seeds), "samples": resizer_record}
        }
        if self._pass is not None:  # inside an epoch
            order = self._shuffle.order_state.state_dict() if self._data.can_skip_by_index else None
            return rank_state | {"order": order, "origin": self._shuffle.origin, **self._pass.state_dict()}
        if self._shuffle.saved:  # nothing has been read since the restore
            return rank_state | self._shuffle.saved
        return rank_state | {
            "order": self._shuffle.order_state.state_dict(),
            "streams": self._streams.state_dict(unread=0, batches=0),
        }

    def cursor(self) -> DataCursor:
        return {
            "ordinal": self._ordinal,
            "epoch": self.epoch,
            "batch_index": self.batch_index,
            "dataloader": {"fingerprint": self._fingerprint, "layout": self._layout, "length": self.length},
            "job": env.get(env.JOB),
            "inherited": self._inherited_quarantine,
            "skip": sorted(self._quarantined),
        }

    def cursor_later(self) -> Callable[[], DataCursor]:
        """Return a function that gives the present cursor, even after further reads."""
        return self.cursor().copy

    # Restoring

    def note_plan(self, schedulers: Iterable[Any], limit: int | None, planned_steps: int | None) -> None:
        self._resizer.note_schedulers(schedulers)
        self._step_limit = limit
        self._planned_steps = planned_steps

    def load_sampler_state(self, state: dict[str, Any]) -> None:
        self._shuffle.saved = state

    def seek(self, progress: Progress | None) -> None:
        """Move to the restored position, or to the beginning if `progress` is None."""
        self._load_quarantine(progress.cursor if progress is not None else DataCursor())
        if progress is None:
            self._begin_resizer()
            return

        # With the same ranks as at the save, each continues from its own cursor. Otherwise all take rank 0's.
        rank_state = self._shuffle.saved.pop("rank", None)
        cursor = progress.cursor
        if rank_state is not None and self._has_same_ranks(rank_state["cursor"]["dataloader"]["layout"]):
            cursor = rank_state["cursor"]

        # The epoch is kept in any case, but the batch within it only if the data is the same.
        self.skipped = list(progress.quarantined)
        self._ordinal = cursor.get("ordinal", progress.step)
        self.epoch = cursor.get("epoch", progress.step // self.length if self.length else 0)

        saved_loader = cursor.get("dataloader")
        if saved_loader is None or saved_loader["fingerprint"] != self._fingerprint:
            self._start_epoch_over(progress.step)
            return

        self.batch_index = cursor["batch_index"]
        if rank_state is not None:
            self._resizer.load(rank_state.get("samples"), progress.step)
        self._begin_resizer()
        if self._resizer.is_resized:  # the global batch has changed
            self._follow_resize()
        elif saved_loader["layout"] != self._layout:  # the ranks or the loader's settings have changed
            self._rescale(saved_loader["length"])
        elif rank_state is not None:  # the ordinary resume, in which nothing has changed
            self._seeding.script_seeds = GlobalSeeds(*rank_state["seeds"])
        self._restore_loader()

    def _start_epoch_over(self, step: int) -> None:
        """Drop the saved order, because the checkpoint was saved with other data, or without a DataLoader."""
        self._shuffle.saved = {}
        if step and self._ranks.rank == 0:
            self._context.warn(f"the checkpoint has no position in this data, so epoch {self.epoch} starts over")
        self._begin_resizer()

    def _load_quarantine(self, cursor: DataCursor) -> None:
        """Combine this job's quarantined batches with those of any other job whose checkpoint it has started from."""
        if cursor.get("job") == env.get(env.JOB):
            self._inherited_quarantine = cursor.get("inherited", [])
        else:
            self._inherited_quarantine = cursor.get("skip", [])  # all that the other job was skipping
        self._quarantined = frozenset({*self._context.settings.quarantined, *self._inherited_quarantine})

    def _has_same_ranks(self, saved_layout: list[int | None]) -> bool:
        world_size, replicas, *_ = saved_layout
        return world_size == self._ranks.world_size and replicas == self._replica.size

    def _begin_resizer(self) -> None:
        """Have the Resizer compute the position, and by how many steps a new global batch moves the training's end."""
        self.added_steps = self._resizer.plan(self._batching, self._step_limit).shift
        self._resizer.begin([self._data.loader], self._planned_steps)

    def _restore_loader(self) -> None:
        """Return the workers and the sampler to the start of the restored epoch, and load the streams' state."""
        # In an uninterrupted run, persistent workers would have been running since the first epoch.
        if self._data.can_skip_by_index and self.epoch and self._data.base_loader.persistent_workers:
            with preserve_states():  # starting workers draws a seed, which only the first epoch may do
                passes.start_workers(self._data.loader)
        if self._shuffle.saved:
            self._shuffle.load_epoch_start()
            self._streams.load_state_dict(self._shuffle.saved.get("streams"))
        if not self.batch_index:  # the epoch has not begun, so its pass opens like that of any new epoch
            self._shuffle.saved = {}

    def _follow_resize(self) -> None:
        """Continue at the batch that the Resizer has computed for the new global batch."""
        self.batch_index = self._resizer.position.batches
        if self._resizer.keeps_order and self._shuffle.resumes_inside_epoch:
            self._shuffle.keep_only_order()
        else:
            self._shuffle.keep_only_shared_state()

    def _rescale(self, saved_length: int | None) -> None:
        """Estimate the position, because the layout has changed and the Resizer has computed none.

        An indexed loader keeps its fraction of the epoch, so batch 30 of 100 becomes 15 of 50. A stream starts over.
        """
        self._shuffle.keep_only_shared_state()
        # Even at batch 0, samples may repeat, because another rank's stream may have been in the middle of an epoch.
        others_may_be_inside_epoch = self._ordinal > 0 and not self._epochs_end_together
        if self.batch_index or others_may_be_inside_epoch:
            if saved_length and self._data.can_skip_by_index:
                self.batch_index = self.batch_index * (self.length or 0) // saved_length
            else:
                self.batch_index = 0
            self._report_inexact_resume(
                f"the number of ranks or the DataLoader's settings changed, so epoch {self.epoch} continues at batch "
                f"{self.batch_index} and may repeat or omit samples",
                "use a zrun.worker.Loader, whose batches do not depend on the number of ranks",
            )

    # Beginning and ending an epoch

    def begin_epoch(self, number: int) -> None:
        if hasattr(self.dataset, "set_epoch"):
            self.recent_epochs = [*self.recent_epochs[-1:], number]
        self._seeding.seed_epoch(self.epoch)

    def completed_epochs(self) -> int:
        return self.epoch if self._epochs_end_together else min(self._ranks.gather_integers(self.epoch))

    def require_equal_steps(self, step: int) -> None:
        """Raise UsageError if the ranks' streams differ in length. `attach` has checked an indexed loader's."""
        if not self._data.can_skip_by_index and len(steps := set(self._ranks.gather_integers(step))) > 1:
            raise UsageError(
                f"the ranks ended epoch {self.epoch} at different steps: {sorted(steps)}",
                "`break` after a fixed number of batches, or use run.steps()",
            )

    def before_step(self) -> None:
        """Pass a new epoch to samplers and datasets, on behalf of a script that has no epoch loop."""
        if self._begun_epoch == self.epoch:
            return
        self._begun_epoch = self.epoch
        restored = rng.capture() if self.batch_index else None
        passed = [(generator, generator.get_state()) for generator in self.generators.passed_generators.values()]
        is_repeated = self.generators.begin_epoch(self.epoch, is_resumed=restored is not None)
        self.begin_epoch(self.epoch)
        self._data.set_epoch(self.epoch)
        if is_repeated and restored is not None:
            rng.apply(restored)
            for generator, state in passed:
                generator.set_state(state)

    def after_step(self, step: int) -> None:
        if not self.has_next(self.epoch):
            self.end_epoch(self.epoch, step)

    def end_epoch(self, epoch: int, step: int) -> None:
        self._skip_quarantined(step + 1)
        self.close()
        self._streams.end_pass()
        self.epoch = epoch + 1
        self.batch_index = 0
        self._pass = None
        self._shuffle.saved = {}

    def close(self) -> None:
        self._resizer.close()  # a resize may have rotated the order of the samples, but only for this epoch
        if self._pass is not None:
            self._pass.close()

    # Reading a batch

    def _batch_id(self, position: int) -> BatchId:
        """Return the id of the batch at `position` in this epoch, counted from 0.

        The id has the batch's *ordinal*, which is its number in the whole training, counted from 1.
        """
        digest = batch_digest(
            self._fingerprint, self._context.settings.seed, [self._replica.size, self.epoch, position]
        )
        batches_before_epoch = self._ordinal - self.batch_index
        return BatchId(self.epoch, batches_before_epoch + position + 1, digest)

    def upcoming(self) -> BatchId:
        position = self.batch_index
        while (batch_id := self._batch_id(position)).is_in(self._quarantined):
            position += 1
        return batch_id

    def read(self, step: int) -> Share | None:
        """Return the next batch, or None if the rest of a resumed epoch is quarantined."""
        with self._seeding.preserving_script_rng():
            self._pass = self._pass or self._open_pass()
            try:
                batch = self._pass.read()
            finally:
                indices = getattr(self._pass, "current", None)  # a stream has no indices
                self._record_samples(step, indices)

        if isinstance(self._pass, StreamPass) and self._pass.is_left_unread:
            self._expected_batch = None
            resampling.NOT_READ_AGAIN.report(self._context)
        elif self._expected_batch is not None and self._expected_batch.position <= self.batch_index:
            # The pass has reached the saved batch's position, and `_on_position` has not found that batch there.
            self._expected_batch = None
            self._describe_changed_data().report(self._context)

        # The pass has left out any quarantined batches before this one. Move the counters past them too.
        self._skip_quarantined(step)
        if batch is passes.END:
            if not self.batch_index:
                raise UsageError(f"the DataLoader yields no batch in epoch {self.epoch}", "give every rank some data")
            return None

        if not self._has_compared_ranks:
            self._compare_ranks(self._pass, batch)
        batch_id = self._batch_id(self.batch_index)
        self._advance()
        # The script's batch is not split into micro-batches, and its samples are not counted.
        return Share(batch_id, batch, parts=[batch], part_weights=[1.0], samples=0, weight=1.0, indices=indices)

    def _record_samples(self, step: int, indices: Any) -> None:
        """Record which samples the step has got, for `zrun batches`."""
        record = self._context.batch_record
        if record is not None and indices is not None and (samples := describe_indices(indices)):
            record.write(str(self.upcoming()), samples=samples, step=step)
        elif record is not None and self._data.is_iterable:
            record.write(str(self.upcoming()), stream=StreamBatch(self.batch_index + 1, None), step=step)

    def _describe_changed_data(self) -> FoundRisk:
        if self._data.is_iterable:
            difference = stream_differs(self.dataset, f"in epoch {self.epoch}")
            return difference._replace(hint=f"{difference.hint}. {resampling.SKIP_ADVICE}")
        message = f"after the resume, the DataLoader yields other data in epoch {self.epoch} than it did before"
        return FoundRisk(Risk.BATCH_DIFFERS, message, "seed every shuffle by the epoch")

    def _compare_ranks(self, current_pass: IndexedPass | StreamPass, batch: Any) -> None:
        """Check once that the sampler splits the data by data-parallel rank. Collective."""
        self._has_compared_ranks = True
        if self._data.can_skip_by_index:
            # "next" is the position of the next batch and a digest of its indices, or None at the end of the epoch.
            _, indices_digest = current_pass.state_dict()["next"] or (None, None)
            guard = CheckGuard("the comparison of the ranks' batches", self._context.warn)
            rank_digests = self._ranks.gather([self._replica.rank, indices_digest, guard.call(sampled_digest, batch)])
            with guard:  # even without this rank's batch, the indices can be compared
                check_split(self._context, self._replica.size, rank_digests)

    def _advance(self) -> None:
        self._ordinal += 1
        self.batch_index += 1

    def _skip_quarantined(self, step: int) -> None:
        while self._quarantined and (batch_id := self._batch_id(self.batch_index)).is_in(self._quarantined):
            # Ordinals run on across epochs. One beyond this epoch's end names a batch of the next, to be skipped then.
            end = self._pass.end if isinstance(self._pass, StreamPass) else self.length
            if end is not None and self.batch_index >= end:
                return
            self._record_skipped(str(batch_id), step)
            self._advance()

    def _look_ahead(self, epoch: int) -> bool:  # noqa: ARG002
        """Return whether the pass has another batch. `Feeder.has_next` calls this."""
        assert self._pass is not None
        with self._seeding.preserving_script_rng():
            return self._pass.has_next()

    # Opening a pass

    def _open_pass(self) -> IndexedPass | StreamPass:
        """Begin the pass of this epoch, with the saved order if the epoch is resumed."""
        resumed = self._shuffle.resumes_inside_epoch
        saved = self._shuffle.saved
        self._shuffle.saved = {}
        # This is a flag of torchdata's StatefulDataLoader.
        if vars(self._data.base_loader).get("_initial_iter_for_state_dict"):
            self._data.base_loader.load_state_dict({})  # discards the iterator that an early state_dict() has created

        if resumed:
            self._shuffle.resume_epoch(saved)
            plan = self._plan_epoch(on_order=partial(self._shuffle.restore_sampler, saved))
        else:
            self._seeding.seed_shuffle(self.epoch)
            self._shuffle.record_origin(starts_at_first_read=self._starts_at_first_read())
            on_order = _ignore_order if self._restarts_stream_workers() else self._seeding.keep_shuffle_draws
            plan = self._plan_epoch(on_order)
        self._expected_batch = _NextBatch(*saved["next"]) if saved.get("next") else None
        if self._data.can_skip_by_index:
            return IndexedPass(self._data.loader, plan)

        stream = StreamPass(
            self._data.loader,
            plan,
            self._streams,
            seeds_reads=self._data.is_stateful,
            starts_at_first_read=self._shuffle.starts_at_first_read,
        )
        if not resumed:
            stream.begin()
            return stream
        stream.resume(saved, self._shuffle.return_to_origin)
        if self._streams.has_reported_risk:  # a second report, of a different batch, would add nothing
            self._expected_batch = None
        return stream

    def _starts_at_first_read(self) -> bool:
        """Whether the first read of a stream has to use the script's generators, as it does without zrun.

        Only a plain DataLoader over an IterableDataset has drawn all that it needs once `iter()` returns. Any other,
        such as Accelerate's, may draw its workers' seed and its shuffle during the first read.
        """
        data = self._data
        is_plain = data.is_iterable and type(data.loader) is DataLoader
        return not (self.generators.is_derived or data.can_skip_by_index or is_plain)

    def _restarts_stream_workers(self) -> bool:
        """Whether the next pass draws a seed for persistent workers, which an uninterrupted run does only once."""
        loader = self._data.base_loader
        is_persistent_stream = self._data.is_iterable and getattr(loader, "persistent_workers", False)
        return bool(self.epoch and is_persistent_stream and not is_running(loader))

    def _plan_epoch(self, on_order: Callable[[bool], None]) -> EpochPlan:
        """Tell a new pass where it starts, which positions it skips, and how it is seeded.

        The pass calls `on_order` before its first read, with whether it has drawn the epoch's whole order.
        """
        # If this epoch begins with ordinal 101, a quarantined id with ordinal 130 points to position 29. That is
        # skipped only if the batch there matches the rest of the id too.
        first_ordinal = self._batch_id(0).ordinal
        positions = (ordinal_of(name) - first_ordinal for name in self._quarantined)
        quarantined = frozenset(position for position in positions if self._batch_id(position).is_in(self._quarantined))

        seed_of_position = self._seeding.read_seeds(self.epoch, self._replica.rank)
        order_seeds = self._seeding.order_seeds(self.epoch)
        return EpochPlan(
            self.batch_index, quarantined, seed_of_position, order_seeds, on_order, self._on_position, self._digest
        )

    def _on_position(self, position: int, content: Any) -> None:
        """Note that the pass has come to a position, and clear `_expected_batch` if the saved batch is there."""
        if position < self.batch_index:
            # Skipping to the saved batch counts as progress, so that it is not taken for a hang.
            self._context.report_progress()
        expected = self._expected_batch
        # A batch without a digest is not known to differ.
        if expected is not None and expected.position == position and self._digest(content) in {expected.digest, None}:
            self._expected_batch = None
