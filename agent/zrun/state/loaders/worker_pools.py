"""Hooks torch's DataLoader, so that the rank can save and restore the random generators of its workers.

Each worker is started in a wrapper that reports its generators with every batch, and a `Pool` collects the reports of
one iterator's workers. The hooks change no batch, and never wait for a worker.

Each loader has a *loader record*, of the class `Followed`, which outlives its pools. To resume at batch 10, the caller
puts a *plan* into that record's `next_pass`. It has the position, and the workers' RNG state at that point. The next
pass then starts from there.
"""

# ruff: noqa: SLF001 - torch's iterators have no public attributes

import functools
import weakref
from collections.abc import Callable
from typing import Any, Final

import torch.multiprocessing

from zrun.core.guard import Guard
from zrun.core.hooks.patches import acquire
from zrun.state.loaders import worker_reports
from zrun.state.loaders.pool import Followed, Pool
from zrun.state.loaders.pool_rng import PoolRngState
from zrun.state.loaders.worker_reports import Setup
from zrun.state.marks.in_worker import SeekingInit
from zrun.watch.objects.global_states import preserve_states
from zrun.watch.rank.context import current_rank
from zrun.watch.steps import reads
from zrun.watch.steps.read_listener import PassRecord, ReadListener
from zrun.watch.steps.training import training_of

FEATURE: Final = "loader-workers"


class PoolFollower:
    """Follows every loader with persistent workers, and any other once `follow` has been called for it.

    Persistent workers may start long before it is known that they matter, as in an evaluation before the training.

    Three methods are hooks. `create` runs when torch makes an iterator, and `prepare` and `request` run before and
    after each of its reads from the sampler.
    """

    def __init__(self) -> None:
        self.guard = Guard(FEATURE, self._fail)
        self._loaders: weakref.WeakKeyDictionary[Any, Followed] = weakref.WeakKeyDictionary()
        self._pools: weakref.WeakKeyDictionary[Any, Pool] = weakref.WeakKeyDictionary()

    def _fail(self, warning: str) -> None:
        for pool in self._pools.values():
            pool.failed = True
        current_rank().warn(warning)

    def follow(self, loader: Any) -> Followed:
        if loader not in self._loaders:
            self._loaders[loader] = Followed(type(loader.dataset).__name__)
        return self._loaders[loader]

    def pool_of(self, iterator: Any) -> Pool | None:
        return None if iterator is None or self.guard.disabled else self._pools.get(iterator)

    def persistent_pools(self) -> list[tuple[Any, Pool]]:
        """The loaders whose persistent workers are running."""
        pools = ((loader, self.pool_of(loader._iterator)) for loader in list(self._loaders))
        return [(loader, pool) for loader, pool in pools if pool is not None]

    def create(self, original: Callable[..., None], iterator: Any, loader: Any, /, *args: Any, **kwargs: Any) -> None:
        """Wrap the `__init__` of torch's iterator, which starts the workers."""
        loader_view = loader
        with self.guard:
            # A Session seeds each sample, so the states of its workers' generators need no saving.
            wanted = loader in self._loaders or (
                loader.persistent_workers and not training_of(current_rank()).uses_session
            )
            if wanted and not self.guard.disabled:
                loader_view = self._add_pool(iterator, loader)
        original(iterator, loader_view, *args, **kwargs)

    def _add_pool(self, iterator: Any, loader: Any) -> "_View":
        """Create the iterator's pool. Return a stand-in for the loader, through which torch calls `_create_worker`."""
        pool = Pool(self.follow(loader), loader)
        self._pools[iterator] = pool

        # torch creates each worker with `loader.multiprocessing_context.Process(...)`. The two views redirect that
        # call, without changing the script's loader.
        context = loader.multiprocessing_context or torch.multiprocessing
        process = functools.partial(self._create_worker, context, iterator, loader)
        context_view = _View(context, Process=process)
        loader_view = _View(loader, multiprocessing_context=context_view)

        # To resume an IterableDataset, each new worker loads its saved state of it in `worker_init_fn`.
        if pool.loader_record.next_pass.stream_parts is not None:
            pool.seeking_init_fn = SeekingInit(loader.worker_init_fn, pool.loader_record.next_pass.stream_parts)
            loader_view = _View(loader_view, worker_init_fn=pool.seeking_init_fn)
        return loader_view

    def _create_worker(self, context: Any, iterator: Any, loader: Any, /, *args: Any, **options: Any) -> Any:
        """Stand in for `context.Process`, with which torch creates a worker."""
        with self.guard:
            if (pool := self.pool_of(iterator)) is not None:
                options |= _reporting_target(pool, iterator, loader, options["target"], list(options["args"]))
        return context.Process(*args, **options)

    def prepare(self, iterator: Any, record: PassRecord) -> None:
        """Tell the pool that its iterator is about to ask the sampler for the indices of a batch."""
        if (pool := self._pools.get(iterator)) is not None:
            # The pass of `_start_idle_workers` must load no batch. With `is_empty`, its sampler seems exhausted.
            record.is_empty = pool.loader_record.next_pass.only_starts_workers
            pool.before_request(iterator)
            # A resume at batch 10 drops 10 batches from the sampler. torch deals out batches to its workers in turn, so
            # the pool advances to the worker that would load batch 10, and sends each worker its saved generators.
            if record.batches_to_skip:
                pool.skip_batches(iterator, record.batches_to_skip)

    def request(self, iterator: Any, _record: PassRecord, indices: Any) -> Any:
        """Tell the pool which indices the sampler has returned."""
        if (pool := self._pools.get(iterator)) is not None:
            pool.requested(iterator, indices)
        return indices

    def start(self, loader: Any, rng: PoolRngState | None) -> None:
        """Have a loader's persistent workers running, without loading a batch, and make them continue from `rng`.

        Running workers are kept if possible. A worker copies the dataset when it starts, so a new one would see later
        changes to the dataset, which the workers of the first attempt never saw.
        """
        loader_record = self.follow(loader)
        pool = self.pool_of(loader._iterator)
        # New workers are needed if the running ones are not followed, or have another seed. The same goes if a worker
        # had reported no state before the save: only a new one has its initial generators.
        if rng is not None and (pool is None or pool.seed != rng.seed or None in rng.states):
            stop_workers(loader)

        if loader._iterator is None:
            _start_idle_workers(loader, loader_record, seed=None if rng is None else rng.seed)
        if rng is not None and (pool := self.pool_of(loader._iterator)) is not None:
            pool.restore(loader._iterator, rng)


def _start_idle_workers(loader: Any, loader_record: Followed, seed: int | None) -> None:
    """Start persistent workers by beginning an empty pass, since torch starts them only along with an iterator."""
    loader_record.next_pass.only_starts_workers = True
    loader_record.next_pass.seed = seed
    try:
        with preserve_states():  # torch draws the workers' seed from the script's generator
            iter(loader)
    finally:
        loader_record.next_pass.only_starts_workers = False
        loader_record.next_pass.seed = None


def _reporting_target(pool: Pool, iterator: Any, loader: Any, loop: Any, arguments: list[Any]) -> dict[str, Any]:
    """Return the target and arguments of a process that runs torch's worker `loop`, and reports to the pool.

    The loop's parameters change with torch's version, so its `arguments` are recognized by their values.
    """
    # A saved seed replaces the one that torch has just drawn. It comes from a resume's plan, or else from `start`.
    plan = pool.loader_record.next_pass.plan
    saved_seed = pool.loader_record.next_pass.seed if plan is None else plan.rng.seed
    pool.seed = iterator._base_seed if saved_seed is None else saved_seed
    (seed_at,) = (index for index, argument in enumerate(arguments) if argument is iterator._base_seed)
    arguments[seed_at] = pool.seed

    answers = iterator._worker_result_queue
    # The queue of requests (batches of indices) is the only other argument of the same type as the queue of answers.
    (requests,) = (argument for argument in arguments if type(argument) is type(answers) and argument is not answers)
    setup = Setup(pool.address, requests, answers, loader.collate_fn, loader.worker_init_fn, pool.seeking_init_fn)

    # zrun's hooks for SIGTERM and for stack dumps recognize a loader's worker by the name of its target. The `partial`
    # only provides a new object that can take the name of torch's loop.
    serve = functools.partial(worker_reports.serve)
    functools.update_wrapper(serve, loop, assigned=("__module__", "__name__"), updated=())
    return {"target": serve, "args": (setup, loop, arguments)}


class _View:
    """Stands in for `target`, with some attributes replaced. The target itself stays as it is."""

    def __init__(self, target: Any, **attributes: Any) -> None:
        self._viewed = target
        vars(self).update(attributes)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._viewed, name)


def stop_workers(loader: Any) -> None:
    """End a loader's persistent workers, if it has any, so that its next pass starts new ones."""
    if loader._iterator is not None:
        loader._iterator._shutdown_workers()
        loader._iterator = None


_follower: Final = PoolFollower()


@functools.cache
def get_follower() -> PoolFollower | None:
    """Install and return this process's follower, or None if its hooks are off."""
    if (patches := acquire(FEATURE)) is None:
        return None
    patches.around("_MultiProcessingDataLoaderIter.__init__", _follower.create)
    reads.listen(patches, current_rank(), ReadListener(_follower.guard, _follower.prepare, _follower.request))
    return _follower


def note_seeded(iterator: Any) -> None:
    """Call when an iterator sends a seed along with its indices."""
    with _follower.guard:
        if (pool := _follower.pool_of(iterator)) is not None:
            pool.loader_record.is_seeded_per_batch = True
