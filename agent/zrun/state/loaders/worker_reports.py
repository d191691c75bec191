"""Makes a DataLoader worker report the states of its random generators with each batch, and lets the rank set them.

A resume needs those states, because skipping batches does not advance a worker's generators, and rereading the epoch
could take hours. Asking the workers only at a snapshot would make it wait, and they have read ahead by then.

`serve` runs torch's own worker loop between stand-ins for its two queues. It is the target of the worker's process, so
it works with every start method.
"""

import time
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from torch._utils import ExceptionWrapper
from torch.utils.data import get_worker_info

from zrun.core.errors import message_of
from zrun.state.data.worker_generators import States
from zrun.state.loaders.worker_state import LoaderWorkerState
from zrun.state.marks.in_worker import SeekingInit, TakeState
from zrun.state.marks.stream_state import TakenState


class Report(NamedTuple):
    """What a worker sends along with one answer."""

    worker: int
    number: Any
    """torch's number of the batch in its pass. It is no int in the answer to the start of a new pass."""
    initial: States | None
    """The generators' states before this batch, in the first report and in the first after a Restore."""
    changed: States
    """The new states of the generators that have changed since the previous report."""
    problem: str
    """Why the worker cannot report or restore all its generators."""
    busy_s: float
    """How long the answer took."""
    stream_state: TakenState | None
    """The stream's state_dict() before this batch, if the rank has asked for it."""
    changed_counters: list[str]
    """The attributes of the dataset that have changed in this worker."""


@dataclass(frozen=True, slots=True)
class Restore:
    """Tells a worker to set its generators. It travels among the requests, so it acts between two known batches."""

    states: States
    drawn: frozenset[str]
    """The names of the generators from which the workers had drawn numbers. It is a problem if one is missing."""
    probe: list[Any]
    """The indices of at most one batch. A dataset may create a generator only when it loads its first sample. If a
    `drawn` generator does not exist yet, the worker therefore loads and drops this batch before it sets the states.
    """
    pending: list[Any]
    """The indices of the batches that the worker had been asked for, but had not answered when `states` were saved.
    It loads and drops them after setting the states, which advances the generators past them.
    """


class Setup(NamedTuple):
    """What a worker needs beside the arguments of torch's loop. The queues are among those."""

    address: int
    """The key of the rank's inbox for this loader's workers."""
    requests: Any
    answers: Any
    collate_fn: Any
    init_fn: Any
    seeking: SeekingInit | None
    """After a resume in a stream, the worker_init_fn that loads the stream's saved state."""


inboxes: weakref.WeakValueDictionary[int, deque[Report]] = weakref.WeakValueDictionary()
"""In the rank, by the address in a Setup."""


def _deliver(address: int, report: Report) -> Any:
    """Runs in whichever thread of the rank unpickles the answer."""
    if (inbox := inboxes.get(address)) is not None:
        inbox.append(report)
    return report.number


@dataclass(frozen=True, slots=True)
class _Envelope:
    """Carries a report in the place of the number in a worker's answer, which is (number, batch).

    Unpickling it in the rank delivers the report, and gives the plain number again. So torch, the thread that pins
    memory and the script receive what they always do, and a batch that raises has a report too.
    """

    address: int
    report: Report

    def __reduce__(self) -> Any:
        return _deliver, (self.address, self.report)


def serve(setup: Setup, loop: Callable[..., None], arguments: list[Any]) -> None:
    """Run torch's worker `loop` with its `arguments`."""
    worker = _ReportingWorker(setup)
    stand_ins = {
        id(setup.requests): _Queue(setup.requests, get=worker.get),
        id(setup.answers): _Queue(setup.answers, put=worker.put),
    }
    loop(*(stand_ins.get(id(argument), argument) for argument in arguments))


class _Queue:
    """A proxy for a queue, in which the given methods replace the queue's own."""

    def __init__(self, queue: Any, **methods: Callable[..., Any]) -> None:
        self._queue = queue
        vars(self).update(methods)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._queue, name)


class _ReportingWorker:
    """Sees each request before torch's loop does, and each answer after it.

    A Restore becomes these tasks, which `get` works off before it takes the next request from the rank:

    1. `_probe` loads one batch, if that is needed to make the dataset create a generator.
    2. `_set_generators` sets the saved states.
    3. One task for each pending batch loads that batch again.

    Only torch's loop can load a batch. So such a task returns a request without a number, `get` hands that to the loop,
    and `put` drops the answer. The other tasks return None.

    After an error in zrun's code, the worker goes on loading batches. Its reports then name the problem, and have no
    new states.
    """

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self._worker_state = LoaderWorkerState(setup.collate_fn, setup.init_fn, setup.seeking)
        """Reads and sets this worker's generators. Its `data` follows the worker's copy of the dataset."""
        self._restore_tasks: deque[Callable[[], tuple[None, Any] | None]] = deque()
        self._dropped_error: ExceptionWrapper | None = None
        """The first error among the answers that `put` has dropped."""
        self._problem = ""
        self._failed = False

        self._wants_stream_state = False
        self._stream_state: TakenState | None = None
        self._asked_at = 0.0

    def get(self, *args: Any, **kwargs: Any) -> Any:
        """Return the next request for torch's loop. The queue from the rank may hold:

        (number, indices)    torch's request for a batch
        TakeState            zrun asks for the stream's state_dict() before the next batch
        Restore              zrun sets the generators
        anything else        torch starts a new pass, or ends the worker
        """
        self._worker_state.info = self._worker_state.info or get_worker_info()
        while True:
            while self._restore_tasks:
                if (own_request := self._guarded(self._restore_tasks.popleft())) is not None:
                    return own_request
            request = self._setup.requests.get(*args, **kwargs)
            if isinstance(request, TakeState):
                self._wants_stream_state = True
            elif isinstance(request, Restore):
                self._queue_restore(request)
            else:
                break

        # This holds at the worker's first request, and at the first after a Restore.
        needs_initial_states = self._worker_state.generator_states is None
        if needs_initial_states:
            self._guarded(self._worker_state.take_initial_states)
        is_for_batch = isinstance(request, tuple)
        if is_for_batch and self._wants_stream_state:
            self._stream_state = self._guarded(self._worker_state.take_stream_state) or TakenState(None, self._problem)
        elif not is_for_batch and self._worker_state.data is not None:  # a new pass, or the worker's end
            self._guarded(self._worker_state.data.end_pass)
        self._wants_stream_state = False
        self._asked_at = time.monotonic()
        return request

    def put(self, answer: tuple[Any, Any]) -> None:
        """Send an answer of torch's loop to the rank, with a report."""
        number, batch = answer
        raised = isinstance(batch, ExceptionWrapper)
        # A request without a number is one of a Restore's tasks.
        if number is None:
            if raised and self._dropped_error is None:
                self._dropped_error = batch
            return
        if isinstance(number, int):  # this answers a request for a batch, and not the start of a pass
            # If worker_init_fn has failed, torch answers the first request with that error, and later ones with a
            # misleading UnboundLocalError. If the first answer was dropped above, send the real error now.
            if raised and self._dropped_error is not None and batch.exc_type is UnboundLocalError:
                batch = self._dropped_error
            self._dropped_error = None

        changed = self._guarded(self._worker_state.collect_changes) or {}
        busy_s = time.monotonic() - self._asked_at
        report = Report(
            self._worker_state.info.id,
            number,
            self._worker_state.initial_generator_states,
            changed,
            self._problem,
            busy_s,
            self._stream_state,
            self._worker_state.changed_counters,
        )

        self._stream_state = None
        self._worker_state.changed_counters = []
        self._worker_state.initial_generator_states = None
        self._setup.answers.put((_Envelope(self._setup.address, report), batch))

    def _guarded(self, action: Callable[[], Any]) -> Any:
        """Return the result of `action`. After any error, note the problem and return None from then on."""
        if self._failed:
            return None
        try:
            return action()
        except Exception as error:
            self._failed = True
            self._problem = f"{type(error).__name__}: {message_of(error)}"
            return None

    # Restoring

    def _queue_restore(self, restore: Restore) -> None:
        self._worker_state.generator_states = None
        self._worker_state.drawn_before_restore = restore.drawn
        self._restore_tasks.append(partial(self._probe, restore))
        self._restore_tasks.append(partial(self._set_generators, restore))
        self._restore_tasks.extend(partial(_unnumbered_request, indices) for indices in restore.pending)

    def _probe(self, restore: Restore) -> tuple[None, Any] | None:
        """Request a batch if a generator is missing, because loading a sample may create it."""
        if restore.probe and self._worker_state.missing_generators(restore.drawn & restore.states.keys()):
            return _unnumbered_request(restore.probe[0])
        return None

    def _set_generators(self, restore: Restore) -> None:
        if names := self._worker_state.missing_generators(restore.drawn & restore.states.keys()):
            self._problem = f"the generator {names[0]} does not exist any more"
        self._worker_state.write_generators(restore.states)


def _unnumbered_request(indices: Any) -> tuple[None, Any]:
    """Return a request that torch's loop loads, and whose answer `put` drops."""
    return None, indices
