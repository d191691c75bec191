"""Follows the generators of a DataLoader's workers from the rank. It changes no batch, and never waits for a worker.

    PoolFollower    one for the process: the hooks
    Followed        one for each DataLoader
    Pool            one for each set of worker processes, which is one for each of torch's iterators
    PoolPass        one for each pass over the data. Only persistent workers make several.

Workers report their generators with each batch (worker_reports.py). torch gives batch n of a pass to worker
n % num_workers, and each worker answers in order. So the state of the workers before any recent batch is known, however
far they have read ahead. To continue there, a new pass skips the earlier indices, starts with the right worker, and
first sends each worker its state.

For example, to continue at batch 10 with 4 workers, workers 0 to 3 get their states from after batches 8, 9, 6 and 7,
and worker 2 goes first. Such a set of states is a *mark*. A *request* is the indices of one batch.

A stream cannot skip by index. The data *cursor* (cursor.py) uses the same reports to fetch the state_dict() of each
worker's copy of the stream, and has new workers load those *parts*.

These private attributes of torch's iterator are used:

    _index_queues              each worker's queue of requests
    _worker_queue_idx_cycle    yields the worker that gets the next request
    _workers_status            whether each worker still has data
    _send_idx                  the number of the next request in this pass
    _task_info                 the outstanding requests, in a new dict for each pass
"""

# ruff: noqa: SLF001 - torch's iterators have no public attributes

import functools
import itertools
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

import torch.multiprocessing
from torch.utils.data import IterableDataset

from zrun.core.hooks.patches import acquire
from zrun.restart.verify.results import Risk
from zrun.state.data.worker_generators import States
from zrun.state.loaders import worker_reports
from zrun.state.loaders.worker_reports import Report, Restore, Setup
from zrun.state.marks.in_worker import SeekingInit, TakeState
from zrun.state.marks.stream_state import TakenState
from zrun.watch.guard import Guard
from zrun.watch.objects.global_states import preserve_states
from zrun.watch.rank.context import current_rank
from zrun.watch.steps import reads
from zrun.watch.steps.reads import PassRecord, ReadListener
from zrun.watch.steps.training import training_of

FEATURE: Final = "loader-workers"
_LOOK_BACK: Final = 8
"""The states before this many of the last batches that the rank has received are kept."""

clock = itertools.count()
"""Orders the starts of passes."""


@dataclass(frozen=True, slots=True)
class PoolMark:
    """The workers of a pool at one point in their requests."""

    seed: int
    """torch's base seed, which `get_worker_info()` shows."""
    states: list[States | None]
    """For each worker. None if it had not answered yet."""
    probe: list[Any]
    """At most one request, which a restored worker loads and drops if a generator exists only after a first load."""
    pending: list[list[Any]]
    """For each worker, the requests between its states and that point."""


@dataclass(eq=False)
class Followed:
    """What is known about one DataLoader, and what its next workers must do."""

    name: str
    """The class of its dataset."""
    first: "PoolPass | None" = None
    """The first pass since this was set to None. A callback may begin others, to look at a batch."""
    reported: bool = False
    """One of its workers has reported, in this attempt or an earlier one."""
    drawn: set[str] = field(default_factory=set)
    """The names of the generators that its workers have used."""
    seeded: bool = False
    """Each batch is seeded by its indices, so it does not matter which worker loads it."""
    plan: tuple[int, PoolMark] | None = None
    """If the next pass starts at this position, its workers start from this mark."""
    idle: bool = False
    """The next pass is empty, and only starts the workers."""
    seed: int | None = None
    """Replaces the base seed of the next workers."""
    stream_parts: list[dict[str, Any]] | None = None
    """The next workers continue their streams from these parts of the cursor's mark, and take turns in this order."""
    busy_s: list[float] = field(default_factory=list)
    """How long each worker has worked on the pass that has reported last."""
    changed_counters: set[str] = field(default_factory=set)
    """The attributes of the dataset that change in the workers."""


class PoolPass:
    """The recent states of each worker, by the position in the pass after which it had them."""

    def __init__(self, pool: "Pool", origin: PoolMark | None, depth: int) -> None:
        self.pool = pool
        self.origin = origin
        """The mark with which persistent workers began this pass. None if the workers were started for it."""
        self.began = next(clock)
        self.skipped = 0
        """How many batches a resume has left out. A batch's position is this plus torch's number of its request."""
        self.busy_s = [0.0] * pool.size
        self._history: list[deque[tuple[int, States]]] = [deque(maxlen=depth) for _ in range(pool.size)]
        if origin is not None:
            self.start_from(origin)

    def start_from(self, mark: PoolMark) -> None:
        for worker, states in enumerate(mark.states):
            if states is not None:
                # Position -1 is before the first batch.
                self.add(worker, -1, states)

    def add(self, worker: int, position: int, states: States) -> None:
        self._history[worker].append((position, states))

    def before(self, position: int) -> PoolMark | None:
        """Return the workers as they were before a batch whose predecessors have been received, if that is known."""
        self.pool.collect()
        if self.pool.failed or position < self.skipped:
            return None
        states = []
        for history in self._history:
            earlier = [worker_states for last_loaded, worker_states in history if last_loaded < position]
            # The worker's states before that batch have already dropped out of its history.
            if history and not earlier:
                return None
            states.append(earlier[-1] if earlier else None)
        return self.pool.mark(states)


class Pool:
    """The workers of one iterator. It does not keep the iterator alive, because that would keep the workers too.

    Reports arrive in `_inbox`, possibly in the thread that pins memory. Everything else happens in the reading thread.

    For each request, the hooks call `before_request`, then `skipped` if a resume leaves batches out, and `requested`.
    """

    def __init__(self, followed: Followed, loader: Any) -> None:
        self.followed = followed
        self.size: int = loader.num_workers
        self.stream = isinstance(loader.dataset, IterableDataset)
        self.seed = 0
        self.failed = False
        self.current: PoolPass | None = None
        self.stream_states: dict[int, TakenState] = {}
        """The answers to `request_stream_states`, by the number of the batch that each has come with."""
        self.seeking: SeekingInit | None = None
        """The worker_init_fn that loads the saved parts of a stream, until the first pass begins."""

        self._per_worker: int = loader.prefetch_factor + 1
        """How many answers a worker can owe."""
        self._inbox: deque[Report] = deque(maxlen=self.size * self._per_worker)  # nobody empties it after an error
        self.address = next(clock)
        worker_reports.inboxes[self.address] = self._inbox

        self._latest: list[States | None] = [None] * self.size
        """Each worker's states as of its last report."""
        self._unanswered: dict[int, Any] = {}
        """The requests of the current pass, by their number. Those for a stream are not kept."""
        self._probe: list[Any] = []
        self._restored: PoolMark | None = None
        """The workers were told to return to this mark, and will report at the start of the next pass."""
        self._tasks: object = None
        """torch's `_task_info` of the current pass. Another object there shows that a new pass has begun."""

    def mark(self, states: list[States | None], pending: list[list[Any]] | None = None) -> PoolMark:
        return PoolMark(self.seed, list(states), self._probe, pending or [[] for _ in states])

    def carried(self) -> PoolMark | None:
        """Return what persistent workers would take into a pass that began now, if that is known.

        The workers first load all that was requested for the current pass, even if nobody reads it, so the mark lists
        those requests. It lists none for a stream, whose batches cannot be loaded again without all earlier ones.
        """
        self.collect()
        if self.failed or self.current is None:
            return None
        if self._restored is not None:
            return self._restored
        pending: list[list[Any]] = [[] for _ in range(self.size)]
        for number, request in self._unanswered.items():
            pending[(self.current.skipped + number) % self.size].append(request)
        return self.mark(self._latest, pending)

    def collect(self) -> None:
        """Take in the reports that have arrived."""
        while self._inbox and self.current is not None:
            report = self._inbox.popleft()
            # A report has only the generators that have changed. They are laid over the worker's last full states,
            # which a worker that was just started or restored sends along as `initial`.
            states = (report.initial or self._latest[report.worker] or {}) | report.changed
            self._latest[report.worker] = states
            self.followed.reported = True
            self.followed.drawn.update(report.changed)

            # Only an answer with a batch has a number. The other kind acknowledges the start of a new pass.
            if isinstance(report.number, int):
                self._unanswered.pop(report.number, None)
                self._collect_for_cursor(self.current, report)
                if report.initial is not None:
                    self.current.add(report.worker, -1, report.initial)
                self.current.add(report.worker, self.current.skipped + report.number, states)

            if report.problem and not self.failed:
                self.failed = True
                current_rank().report_risk(
                    Risk.INEXACT_RESUME,
                    f"the random numbers of the workers that load {self.followed.name} cannot be restored "
                    f"({report.problem})",
                    "Use the global generators, or a few that the dataset's __init__ or worker_init_fn creates.",
                )

    def _collect_for_cursor(self, current: PoolPass, report: Report) -> None:
        current.busy_s[report.worker] += report.busy_s
        self.followed.busy_s = current.busy_s
        self.followed.changed_counters.update(report.changed_counters)
        if report.stream_state is not None:
            self.stream_states[report.number] = report.stream_state

    def request_stream_states(self, iterator: Any) -> None:
        """Have each worker take the state of its stream before the next batch that is requested of it."""
        for queue, is_active in zip(iterator._index_queues, iterator._workers_status, strict=True):
            if is_active:
                queue.put(TakeState())

    def before_request(self, iterator: Any) -> None:
        """Call before the iterator takes indices from its sampler."""
        self.collect()
        if iterator._task_info is self._tasks:
            return

        # A new pass. torch has waited until all workers had answered everything from the previous one.
        origin = None if self.current is None else self.mark(self._latest)
        self.current = PoolPass(self, origin, self._per_worker + _LOOK_BACK + 1)
        self._tasks = iterator._task_info
        self._unanswered.clear()
        self.stream_states.clear()
        if self.seeking is not None:
            iterator._worker_queue_idx_cycle = itertools.cycle([part["worker"] for part in self.seeking.parts])
            self.seeking = None
        self._restored = None
        if self.followed.first is None and not self.followed.idle:
            self.followed.first = self.current
            self._follow_plan(iterator, self.current)

    def requested(self, iterator: Any, indices: Any) -> None:
        """Call with the indices that the iterator is about to send."""
        request = list(indices) if type(indices) is list else indices  # a sampler may reuse its list
        self._probe = [request]
        if not self.stream:
            self._unanswered[iterator._send_idx] = request

    def skipped(self, iterator: Any, count: int) -> None:
        """Call before the first `count` batches of a pass are taken from the sampler and dropped."""
        assert self.current is not None
        self.current.skipped = count
        # Advance the turn to the worker that would have loaded batch `count`.
        for _ in range(count % self.size):
            next(iterator._worker_queue_idx_cycle)
        self._follow_plan(iterator, self.current)

    def _follow_plan(self, iterator: Any, current: PoolPass) -> None:
        """Send the workers their saved states, if the pass starts at the position to which those belong."""
        plan = self.followed.plan
        if plan is not None and plan[0] == current.skipped:
            self.followed.plan = None
            self._send(iterator, plan[1])
            current.start_from(plan[1])

    def restore(self, iterator: Any, mark: PoolMark) -> None:
        """Make persistent workers begin their next pass from `mark`."""
        self._send(iterator, mark)
        self._restored = mark

    def _send(self, iterator: Any, mark: PoolMark) -> None:
        drawn = frozenset(self.followed.drawn)
        self._probe = self._probe or mark.probe
        for queue, states, pending in zip(iterator._index_queues, mark.states, mark.pending, strict=True):
            queue.put(Restore(states or {}, drawn, mark.probe, pending))


class _View:
    """An object with some other attributes. The object itself stays as it is."""

    def __init__(self, target: Any, **attributes: Any) -> None:
        self._viewed = target
        vars(self).update(attributes)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._viewed, name)


class PoolFollower:
    """Follows every loader with persistent workers, and any other once `follow` has been called for it.

    Persistent workers may start long before it is known that they matter, as in an evaluation before the training.

    torch reaches `create` when it builds an iterator, and `_process` for each worker. Whenever the iterator asks its
    sampler for indices, it reaches `prepare` before and `request` after. To resume at batch 10:

    1. loader_workers.py sets `Followed.plan` to (10, mark), and the framework begins a pass.
    2. `_process` starts any new workers with the mark's seed.
    3. In the first `prepare`, `record.skip` is 10: the hook that calls it will drop that many batches from the sampler.
    4. The pool moves the turn on, and as 10 is the plan's position, queues each worker's states ahead of any request.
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

    def persistent(self) -> list[tuple[Any, Pool]]:
        """The loaders whose persistent workers are running."""
        pools = ((loader, self.pool_of(loader._iterator)) for loader in list(self._loaders))
        return [(loader, pool) for loader, pool in pools if pool is not None]

    def start(self, loader: Any, mark: PoolMark | None) -> None:
        """Have a loader's persistent workers running, without loading a batch, and make them continue from `mark`.

        Workers that are running are kept if possible, because their copy of the dataset is as old as in the first
        attempt.
        """
        followed = self.follow(loader)
        pool = self.pool_of(loader._iterator)
        # New workers are needed if the running ones are not followed, have another seed, or lack a saved state.
        if mark is not None and (pool is None or pool.seed != mark.seed or None in mark.states):
            stop_workers(loader)

        if loader._iterator is None:
            followed.idle = True
            followed.seed = None if mark is None else mark.seed
            try:
                with preserve_states():
                    iter(loader)
            finally:
                followed.idle = False
                followed.seed = None
        if mark is not None and (pool := self.pool_of(loader._iterator)) is not None:
            pool.restore(loader._iterator, mark)

    def create(self, original: Callable[..., None], iterator: Any, loader: Any, /, *args: Any, **kwargs: Any) -> None:
        """Wrap `__init__`: give torch a loader whose multiprocessing context starts reporting workers."""
        loader_view = loader
        with self.guard:
            wanted = loader in self._loaders or (
                loader.persistent_workers and not training_of(current_rank()).uses_session
            )
            if wanted and not self.guard.disabled:
                pool = Pool(self.follow(loader), loader)
                self._pools[iterator] = pool
                context = loader.multiprocessing_context or torch.multiprocessing
                process = functools.partial(self._process, context, iterator, loader)
                loader_view = _View(loader, multiprocessing_context=_View(context, Process=process))
                if pool.followed.stream_parts is not None:
                    pool.seeking = SeekingInit(loader.worker_init_fn, pool.followed.stream_parts)
                    loader_view = _View(loader_view, worker_init_fn=pool.seeking)
        original(iterator, loader_view, *args, **kwargs)

    def _process(self, context: Any, iterator: Any, loader: Any, /, *args: Any, **options: Any) -> Any:
        """Create a worker. The parameters of torch's loop change with its version, so arguments are told by value."""
        with self.guard:
            if (pool := self.pool_of(iterator)) is not None:
                arguments = list(options["args"])
                plan = pool.followed.plan
                saved_seed = pool.followed.seed if plan is None else plan[1].seed
                pool.seed = iterator._base_seed if saved_seed is None else saved_seed
                (seed_at,) = (index for index, argument in enumerate(arguments) if argument is iterator._base_seed)
                arguments[seed_at] = pool.seed
                answers = iterator._worker_result_queue
                # The queue of requests is the only other argument of the same type as the queue of answers.
                (requests,) = (
                    argument for argument in arguments if type(argument) is type(answers) and argument is not answers
                )
                setup = Setup(pool.address, requests, answers, loader.collate_fn, loader.worker_init_fn, pool.seeking)

                # The shield against SIGTERM and the stack dumps know a loader's worker by the name of its target.
                loop = options["target"]
                serve = functools.partial(worker_reports.serve)
                functools.update_wrapper(serve, loop, assigned=("__module__", "__name__"), updated=())
                options |= {"target": serve, "args": (setup, loop, arguments)}
        return context.Process(*args, **options)

    def prepare(self, iterator: Any, record: PassRecord) -> None:
        """Tell the iterator's pool that a request follows."""
        if (pool := self._pools.get(iterator)) is not None:
            record.is_empty = pool.followed.idle
            pool.before_request(iterator)
            if record.skip:
                pool.skipped(iterator, record.skip)

    def request(self, iterator: Any, _record: PassRecord, indices: Any) -> Any:
        """Tell the iterator's pool what is requested."""
        if (pool := self._pools.get(iterator)) is not None:
            pool.requested(iterator, indices)
        return indices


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
            pool.followed.seeded = True
