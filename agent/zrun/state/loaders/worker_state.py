"""Follows, inside a DataLoader worker, what loading a batch changes: its random generators and its copy of the dataset.

worker_reports.py sends the results to the rank.
"""

from typing import Any

from zrun.state.data import worker_generators
from zrun.state.data.worker_generators import States
from zrun.state.marks.in_worker import SeekingInit, WorkerData
from zrun.state.marks.stream_state import TakenState


class LoaderWorkerState:
    """Call `take_initial_states` before the first batch, and `collect_changes` after each *answer*, or loaded batch.

    `seeking` is set after a resume in a stream. It is the worker_init_fn that loads the stream's saved state.
    """

    def __init__(self, collate_fn: Any, init_fn: Any, seeking: SeekingInit | None) -> None:
        self.info: Any = None
        """torch's WorkerInfo. The caller sets it once torch's loop has started."""
        self.data: WorkerData | None = None
        """Follows this worker's copy of the dataset: a stream's state_dict(), and attributes that change."""
        self.generator_states: States | None = None
        """The generators' states as of the last answer. None at the start, and after a restore."""
        self.drawn_before_restore: frozenset[str] = frozenset()
        """The names of the generators that had been used by the time of the restored save."""

        # The caller sends these two with its next report, and then clears them.
        self.initial_generator_states: States | None = None
        self.changed_counters: list[str] = []
        """The dataset's counters that loading has changed, as with `self.calls += 1`."""

        self._collate_fn = collate_fn
        self._init_fn = init_fn
        self._seeking = seeking
        self._generators: dict[str, Any] = {}
        self._answered = 0

    def take_initial_states(self) -> None:
        self._find_generators()
        self.data = self.data or WorkerData(self.info, self._seeking, self._generators)
        self.generator_states = self._read_generators()
        self.initial_generator_states = self.generator_states

    def collect_changes(self) -> States:
        """Return the new states of the generators that have changed since the previous answer."""
        assert self.data is not None
        self._answered += 1
        # Loading a batch may create a generator. A search is slow, so it runs only after answers 1, 2, 4, ...
        if self._answered.bit_count() == 1:
            self._find_generators()
            self.changed_counters = self.data.changed_counters()

        before = self.generator_states or {}
        self.generator_states = self._read_generators()
        changed = {name: state for name, state in self.generator_states.items() if state != before.get(name)}
        self.data.used_generator_names.update(changed)
        return changed

    def take_stream_state(self) -> TakenState:
        assert self.data is not None
        # A stream's state includes the generators that have been drawn from, in this worker or in the one it resumes.
        self.data.used_generator_names |= self.drawn_before_restore
        return self.data.take_state(self._read_generators())

    def missing_generators(self, names: frozenset[str]) -> list[str]:
        self._find_generators()
        return sorted(names - self._generators.keys())

    def write_generators(self, states: States) -> None:
        for name in states.keys() & self._generators.keys():
            worker_generators.write(self._generators[name], states[name])

    def _find_generators(self) -> None:
        holders = {"dataset": self.info.dataset, "collate_fn": self._collate_fn, "init_fn": self._init_fn}
        self._generators |= worker_generators.find(holders)
        if len(self._generators) > worker_generators.MAX_GENERATORS:
            raise OverflowError(f"they have more than {worker_generators.MAX_GENERATORS} generators")

    def _read_generators(self) -> States:
        return {name: worker_generators.read(generator) for name, generator in self._generators.items()}
