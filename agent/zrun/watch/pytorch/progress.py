"""Tracks and times batch reads, and corrects the step count for steps that are skipped or are not training.

These are four small features of the hook table, with one installer each. Their generators run around the hooked call,
which happens at the `yield`. The *time account* divides a rank's time into parts, such as waiting for data.
"""

import functools
from typing import Any

from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Flag
from zrun.core.ipc.time_account import Part
from zrun.watch.observers import Observers
from zrun.watch.pytorch.awaited_batch import report_awaited_samples
from zrun.watch.rank.context import RankContext
from zrun.watch.script_hooks import script_hooks_of
from zrun.watch.steps import reads
from zrun.watch.steps.read_listener import PassRecord, ReadListener
from zrun.watch.steps.training import StepSource
from zrun.watch.timing.reads import ReadTimer


def install_data_loader(patches: Patches, rank: RankContext) -> None:
    observers = Observers(patches, rank)
    reads.listen(patches, rank, ReadListener(observers.guard, observe=functools.partial(_read, observers)))
    script_hooks_of(rank).stall_callbacks.append(functools.partial(report_awaited_samples, rank))


def install_read_times(patches: Patches, rank: RankContext) -> None:
    if rank.heartbeat is None:
        return
    observers = Observers(patches, rank)
    timer = ReadTimer(rank.heartbeat.time_keeper, observers.guard)
    reads.listen(patches, rank, ReadListener(observers.guard, observe=functools.partial(_time_read, timer)))
    observers.attach("DataLoader.__iter__", functools.partial(_time_start, observers, timer))


def install_grad_scaler(patches: Patches, rank: RankContext) -> None:
    observers = Observers(patches, rank)
    observers.attach("GradScaler.step", functools.partial(_scaler_step, observers))


def install_state_initialization(patches: Patches, rank: RankContext) -> None:
    """Ignore the dummy step with which torch.distributed.checkpoint creates an optimizer's state."""
    Observers(patches, rank).ignore_steps("_init_optim_state")


def _read(observers: Observers, iterator: Any, record: PassRecord) -> Observation:
    """Mark the rank as waiting for its loader, and count each batch as progress."""
    rank = observers.rank
    # The position is unknown after a Session has resumed without zrun's Loader, so the script must restore it.
    if rank.data_position_unknown and record.in_training_thread and not record.is_evaluation:
        _warn_if_restarted(rank, iterator)
    # zrun's own Loader reports its waits itself. A read in another thread, as by a prefetcher, is no wait of the rank.
    if rank.has_loader or not record.in_training_thread:
        return

    # Only a plain loop has its steps counted from the optimizers' calls.
    if observers.training.source is StepSource.OPTIMIZERS:
        observers.optimizer_steps.on_batch_read(is_exhausted=_is_exhausted(iterator))
    rank.raise_flag(Flag.IN_LOADER)
    yield
    rank.lower_flag(Flag.IN_LOADER)
    rank.report_progress()


def _time_start(observers: Observers, timer: ReadTimer, loader: Any) -> Observation:
    """Charge `iter(loader)` to the rank's time account."""
    workers = getattr(loader, "num_workers", 0)
    # `begin` returns False if the call is not to be timed, as inside another read.
    if observers.training.in_training_thread() and timer.begin(Part.WORKERS if workers else Part.DATA):
        yield
        timer.end(workers, persistent=getattr(loader, "persistent_workers", False))


def _time_read(timer: ReadTimer, iterator: Any, record: PassRecord) -> Observation:
    """Charge a read to the time account. The first waits for the workers' start, and the last one for their end."""
    workers = getattr(iterator, "_num_workers", 0)
    # The first read has nothing yielded yet, and the last one has no request outstanding.
    is_first_or_last = workers and (
        not getattr(iterator, "_num_yielded", 1) or not getattr(iterator, "_tasks_outstanding", 1)
    )
    if record.in_training_thread and timer.begin(Part.WORKERS if is_first_or_last else Part.DATA):
        yield
        timer.end(workers, persistent=getattr(iterator, "_persistent_workers", False))


def _warn_if_restarted(rank: RankContext, iterator: Any) -> None:
    """Warn once if a resumed script restarts its DataLoader, which repeats some samples and omits others."""
    rank.data_position_unknown = False
    if rank.rank == 0 and getattr(iterator, "_num_yielded", 1) == 0:
        rank.warn(
            "training resumed from a saved step, but its DataLoader starts at the first batch, so data may be "
            "read twice; pass a zrun.worker.Loader to Session, or skip to the step that steps() yields"
        )


def _is_exhausted(iterator: Any) -> bool:
    """Return whether the iterator is known to be exhausted, which requires a length."""
    try:
        return bool(iterator._num_yielded >= len(iterator._index_sampler))  # noqa: SLF001 - no public API
    except Exception:  # an iterable dataset, or a sampler without a length
        return False


def _scaler_step(observers: Observers, scaler: Any, optimizer: Any, *_: Any, **__: Any) -> Observation:
    """Count a step even if GradScaler skips it because gradients overflowed."""
    steps = observers.optimizer_steps
    calls_before = steps.step_call_count
    _result, error = yield
    # An unchanged count means that the scaler has not called `optimizer.step()`.
    if error is None and steps.step_call_count == calls_before and scaler.is_enabled() and not steps.guard.disabled:
        steps.after_step(optimizer)
