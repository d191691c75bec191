"""Has a Lightning fit continue at a position in samples. state/resize computes that position."""

import math
from dataclasses import replace
from typing import Any

from torch.utils.data import DataLoader, DistributedSampler, SequentialSampler

from zrun.integrations.lightning import progress
from zrun.integrations.lightning.data_position import DataPosition
from zrun.state.data.passes import length_of
from zrun.state.resize import dealing
from zrun.state.resize.arithmetic import Batching
from zrun.state.resize.resizer import Resizer
from zrun.watch.rank.context import current_rank


class FitResize:
    """Makes one call of `fit` continue at the right sample after a *resize*, a change of the global batch.

    Lightning counts its steps apart from the batches of the epoch, so only the latter move, and `max_steps` if the
    script has computed that from the size.

    Lightning's own checkpoint has those counters, but its loader begins the epoch again. zrun skips to the position
    only from a resize on, and only with torch's own samplers, because a script may restore any other by itself.
    """

    def __init__(self, trainer: Any, data: DataPosition) -> None:
        self.resizer = Resizer(current_rank())
        self.from_checkpoint = False
        """Lightning has loaded its own checkpoint, and the loader is not at its position yet."""
        self._trainer = trainer
        self._data = data
        self._added_steps = 0
        self._planned_steps: int | None = None
        self._epoch = -1
        """The epoch of the last batch."""
        self._read_at = 0
        """The step before that batch."""
        self._described: tuple[Any, ...] = ()
        """The epoch and the accumulation for which the resizer was last given the batching."""

    def expect_checkpoint(self, record: dict[str, Any] | None) -> None:
        """Lightning loads its own checkpoint, with which the ledger has this `record`."""
        if record is not None:
            self.from_checkpoint = True
            self.resizer.load(record, record["step"])

    def note_schedulers(self) -> None:
        if self.resizer.saved is not None:
            configs = self._trainer.lr_scheduler_configs
            self.resizer.note_schedulers(config.scheduler for config in configs if config.interval == "step")

    def plan(self) -> None:
        """Find the position and the last step. Call once the loader exists, and again if it may have changed."""
        trainer = self._trainer
        self._add_steps(0)
        total = trainer.estimated_stepping_batches
        self._planned_steps = int(total) if 0 < total < math.inf else None
        limit = self._planned_steps if total == trainer.max_steps else None

        batching = self._describe()
        if self.from_checkpoint and not self._can_skip():
            batching = replace(batching, order="", padding=0)
        shift = self.resizer.plan(batching, limit).shift
        if limit is not None:
            self._add_steps(shift)
        if shift and self._planned_steps is not None:
            progress.resized_totals[id(trainer)] = self._planned_steps + shift

    def _add_steps(self, steps: int) -> None:
        """Set `max_steps` to the script's own value plus `steps`."""
        self._trainer.fit_loop.epoch_loop.max_steps += steps - self._added_steps
        self._added_steps = steps

    def _describe(self) -> Batching:
        trainer = self._trainer
        loaders = self._data.loaders
        loader = loaders[0] if len(loaders) == 1 else None
        length = None if math.isinf(trainer.num_training_batches) else int(trainer.num_training_batches)
        replicas = (trainer.distributed_sampler_kwargs or {}).get("num_replicas", trainer.world_size)

        batching = dealing.describe(loader, replicas, trainer.accumulate_grad_batches, length)
        if isinstance(trainer.limit_train_batches, int) and length != length_of(loader):
            return replace(batching, order="")  # the epoch is a number of batches, and no set of samples
        return batching

    def _can_skip(self) -> bool:
        loader, *others = self._data.loaders
        if others or type(loader) is not DataLoader or loader.batch_size is None:
            return False
        return type(loader.sampler) in (DistributedSampler, SequentialSampler)

    def begin(self) -> None:
        """Move the epoch's counters to the resized position. Call once the counters and the schedulers are restored."""
        self.plan()
        self.resizer.begin(self._data.loaders, self._planned_steps)
        saved = self.resizer.saved
        if saved is None or not self.resizer.is_resized:
            return

        position = self.resizer.position
        counters = self._trainer.fit_loop.epoch_loop.batch_progress.current
        batches = position.batches
        if counters.processed and not saved.batches:  # they still describe the epoch that has ended
            batches = position.batching.length or counters.processed
        difference = batches - counters.processed  # a checkpoint may not count its last batch as completed yet
        for name in vars(counters):
            vars(counters)[name] += difference

    def before_read(self, *, has_callback: bool) -> None:
        """Call before each batch. ZrunCallback finds the position of a checkpoint by itself, unless that has moved."""
        trainer = self._trainer
        self._epoch = trainer.current_epoch
        self._read_at = trainer.global_step
        if not self.from_checkpoint:
            return
        self.from_checkpoint = False

        position = self.resizer.position
        has_moved = self.resizer.is_resized or position.offset
        if has_callback and not has_moved:
            return
        if position.batches and not (has_moved or position.shift):
            return  # the script's dataset may find its place by itself

        batches = trainer.fit_loop.epoch_loop.batch_progress.current.ready
        if (self._epoch, batches) == (position.epoch, position.batches) and self._can_skip():
            self._data.restart_at(batches)

    def record(self) -> dict[str, Any] | None:
        """Return the position for a save of this moment, which may be inside any hook."""
        trainer = self._trainer
        has_missed_reads = trainer.global_step > self._read_at + len(trainer.optimizers)  # zrun has stepped aside
        if self._epoch < 0 or has_missed_reads:
            return None
        described = (self._epoch, trainer.accumulate_grad_batches)
        if described != self._described:
            self._described = described
            self.resizer.follow(self._describe())

        batch_progress = trainer.fit_loop.epoch_loop.batch_progress
        if batch_progress.is_last_batch or trainer.current_epoch > self._epoch:
            record = self.resizer.record(self._epoch + 1, 0)
        else:
            record = self.resizer.record(self._epoch, batch_progress.current.processed)
        return record and record | {"step": trainer.global_step}

    def close(self) -> None:
        progress.resized_totals.pop(id(self._trainer), None)
        self.resizer.close()
