"""Compares the samples, rates, losses and weights of two runs bit for bit, and finds the first difference.

Anything that could not be compared is reported with the reason, never as equal.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from zrun.core.ipc.injected_faults import UNTRAINED
from zrun.core.strings.formatting import format_list
from zrun.drill.traces import FinalState, RunTrace, Step
from zrun.formats.batches.records import may_be_same_samples

EQUAL: Final = "equal"
DIFFERENT: Final = "different"
NOT_COMPARED: Final = "not looked at"
LOSSES: Final = "losses"
SAMPLES: Final = "samples"
RATES: Final = "rates"
WEIGHTS: Final = "weights"
STEPS: Final = "steps"
"""Reported only if the runs' steps differ."""
_ASPECTS: Final = (LOSSES, SAMPLES, RATES, WEIGHTS)
_CAUSES_FIRST: Final = (STEPS, SAMPLES, RATES, LOSSES, WEIGHTS)
_UNSEEN: Final = {
    LOSSES: "zrun saw no loss",
    SAMPLES: "they do not come from a map-style DataLoader",
    RATES: "zrun saw no optimizer with a learning rate",
    WEIGHTS: "they could not be read",
}
_UNSEEN_IN_SESSION: Final = _UNSEEN | {
    LOSSES: "the script reports none (run.report(loss=…))",
    SAMPLES: "the Session has no Loader",
}
_UNSURE_STEPS: Final = 2
"""In an attempt's first steps, the record has skipped batches too, and those that a prefetcher has read ahead."""
_SHOWN: Final = 24


@dataclass(frozen=True, slots=True)
class Difference:
    """`name` identifies the metric or tensor. Values are as traced, or None if a run has none."""

    what: str
    name: str
    step: int
    rank: int
    attempt: int
    undisturbed: str | None
    disturbed: str | None

    def describe(self, first: str = "undisturbed", second: str = "disturbed") -> str:
        of = f"{self.what} {self.name}".rstrip()
        at = f"step {self.step}, rank {self.rank}" + (f", attempt {self.attempt}" if self.attempt else "")
        return f"{of} at {at}: {_shorten(self.undisturbed)} {first}, {_shorten(self.disturbed)} {second}"

    def __str__(self) -> str:
        return self.describe()


def _shorten(value: str | None) -> str:
    text = str(value)
    return text if len(text) <= _SHOWN + 6 else f"{text[:_SHOWN]}…"


@dataclass(frozen=True, slots=True)
class Comparison:
    """Each aspect (and the steps, where they differ) is EQUAL, DIFFERENT or NOT_COMPARED."""

    outcome: dict[str, str]
    why_not: dict[str, str]
    differences: tuple[Difference, ...]
    """The first of each aspect in each attempt, the earliest first."""
    others: tuple[str, ...]
    """Other metrics that differ, such as timings. They are reported but do not fail the comparison."""
    steps: int
    again: int
    """Repeated steps in the disturbed run, summed over ranks."""
    gaps: tuple[str, ...] = ()
    """The parts of compared aspects that were left out."""

    @property
    def first(self) -> Difference | None:
        return next(iter(self.differences), None)


def compare(baseline: RunTrace, disturbed: RunTrace, until: int | None = None) -> Comparison:
    """Compare two runs, with every step that was repeated. With `until`, the weights and later steps are left out."""
    known = {(one.rank, one.step): one for one in baseline.steps if until is None or one.step <= until}
    seen = [one for one in disturbed.steps if until is None or one.step <= until]
    tally = _Tally(baseline)
    tally.add(_missing(known.values(), seen))
    for one in seen:
        tally.compare_step(known.get((one.rank, one.step)), one, disturbed.began[one.attempt])
    if until is None and baseline.ends:
        tally.add(_compare_final_states(baseline.ends, disturbed.ends))
        tally.compared[WEIGHTS].add(baseline.last_step)

    unseen = _UNSEEN_IN_SESSION if baseline.session else _UNSEEN
    why_not = {what: unseen[what] for what in _ASPECTS if not tally.compared[what]}
    if until is not None:
        why_not[WEIGHTS] = f"a batch is skipped at step {until + 1}"
    differing = {what for what, _ in tally.firsts}

    outcome = {
        what: NOT_COMPARED if what in why_not else DIFFERENT if what in differing else EQUAL for what in _ASPECTS
    }
    if STEPS in differing:
        outcome[STEPS] = DIFFERENT
    differences = sorted((one for one in tally.firsts.values() if one.what not in why_not), key=_order)
    steps = len({one.step for one in known.values()})
    again = len(seen) - len({(one.rank, one.step) for one in seen})
    gaps = tally.gaps([what for what in _ASPECTS if outcome[what] == EQUAL], steps)
    return Comparison(outcome, why_not, tuple(differences), tuple(sorted(tally.others)), steps, again, tuple(gaps))


def _order(difference: Difference) -> tuple[int, int, int]:
    return difference.step, _CAUSES_FIRST.index(difference.what), difference.attempt


@dataclass(slots=True)
class _Tally:
    """Collects, step by step, what was compared and what differs."""

    baseline: RunTrace
    compared: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    """The steps in which each aspect was compared."""
    firsts: dict[tuple[str, int], Difference] = field(default_factory=dict)
    """By aspect and attempt."""
    others: set[str] = field(default_factory=set)
    _unmatched: set[str] = field(default_factory=set)
    """The labels of the models that only one run has had in the last step."""

    def add(self, differences: Iterable[Difference]) -> None:
        for one in differences:
            first = self.firsts.setdefault((one.what, one.attempt), one)
            if one.step < first.step:
                self.firsts[one.what, one.attempt] = one

    def compare_step(self, before: Step | None, now: Step, began: int) -> None:
        """`began` is the first step of the attempt."""
        if before is None:
            self.add([Difference(STEPS, "", now.step, now.rank, now.attempt, "not done", now.batch or "done")])
            return
        since_restart = now.step - began if now.attempt > 1 else None
        is_unsure = since_restart is not None and since_restart < _UNSURE_STEPS
        pairs = {
            SAMPLES: list(_samples(before, now, is_unsure=is_unsure)),
            RATES: list(_rates(before, now, is_first=since_restart == 0)),
            LOSSES: list(self._losses(before, now)),
            WEIGHTS: list(self._weights(before, now)),
        }
        result = pairs[LOSSES] or pairs[WEIGHTS]
        has_same_result = bool(result) and not _differs(result)
        if before.batch is None and has_same_result and _differs(pairs[SAMPLES]):
            # Only the indices differ: the resume reads a subset, or its skipping was taken for a prefetcher.
            del pairs[SAMPLES]
        for what, values in pairs.items():
            for name, was, value in values:
                self.compared[what].add(now.step)
                if was != value:
                    self.add([Difference(what, name, now.step, now.rank, now.attempt, was, value)])

    def _losses(self, before: Step, now: Step) -> "_Pairs":
        for name in sorted({*before.metrics, *now.metrics}):
            was = before.metrics.get(name)
            value = now.metrics.get(name)
            if "loss" in name.lower():
                yield name, was, value
            elif was != value:
                self.others.add(name)
        for name in sorted(before.losses.keys() & now.losses.keys()):
            # A rank may die before its device has delivered the last ones.
            for was, value in zip(before.losses[name], now.losses[name], strict=False):
                yield name, was, value

    def _weights(self, before: Step, now: Step) -> "_Pairs":
        unmatched = before.weights.keys() ^ now.weights.keys()
        if now.step == self.baseline.last_step:
            self._unmatched |= unmatched
        labels = sorted(before.weights.keys() & now.weights.keys(), key=lambda one: (one.startswith(UNTRAINED), one))
        for label in labels:
            was, _, old_prints = before.weights[label].partition(":")
            value, _, new_prints = now.weights[label].partition(":")
            name = label if was == value else self._name_tensors(label, old_prints, new_prints)
            yield name, was, value

    def _name_tensors(self, label: str, old_prints: str, new_prints: str) -> str:
        names = self.baseline.tensors.get(label, [])
        if not len(old_prints) == len(new_prints) == 2 * len(names):
            return f"of {label}"
        prints = (slice(2 * index, 2 * index + 2) for index in range(len(names)))
        differing = [name for name, at in zip(names, prints, strict=True) if old_prints[at] != new_prints[at]]
        return f"of {label} ({format_list(differing, 3)})" if differing else f"of {label}"

    def gaps(self, equal: Sequence[str], steps: int) -> Iterator[str]:
        """Say what was left out of the aspects that are `equal`."""
        for what in equal:
            has_final_weights = what == WEIGHTS and self.baseline.last_step in self.compared[what]
            if len(self.compared[what]) < steps and not has_final_weights:
                yield f"{what} were compared in {len(self.compared[what])} of {steps} steps"
        if WEIGHTS in equal and self._unmatched:
            yield f"weights that only one run had in the end were left out: {format_list(sorted(self._unmatched), 3)}"
        if WEIGHTS in equal and self.baseline.unread:
            yield f"weights that could not be read were left out: {format_list(sorted(self.baseline.unread), 3)}"


_Pairs = Iterator[tuple[str, str | None, str | None]]
"""What one step has to compare of one aspect: a name, and its value in each run."""


def _differs(pairs: Iterable[tuple[str, str | None, str | None]]) -> bool:
    return any(was != now for _, was, now in pairs)


def _samples(before: Step, now: Step, *, is_unsure: bool) -> _Pairs:
    if before.batch is not None:
        yield "", before.batch, now.batch
    elif before.samples and now.samples:
        is_same = is_unsure and may_be_same_samples(before.samples, now.samples)
        shown = now.samples[-len(before.samples) :] if is_unsure else now.samples
        yield "", f"[{', '.join(before.samples)}]", f"[{', '.join(before.samples if is_same else shown)}]"


def _rates(before: Step, now: Step, *, is_first: bool) -> _Pairs:
    """A step ends with its first optimizer's update. So an attempt's first step lacks those of the others."""
    if before.rates and now.rates:
        count = min(len(before.rates), len(now.rates)) if is_first else 0
        yield "", ", ".join(before.rates[-count:]), ", ".join(now.rates[-count:])


def _missing(known: Iterable[Step], seen: Iterable[Step]) -> Iterator[Difference]:
    """Yield steps that no rank ran. A step missed only by the failed rank is recovered from another's state."""
    done = {one.step for one in seen}
    for one in known:
        if one.step not in done:
            yield Difference(STEPS, "", one.step, one.rank, 0, one.batch or "done", "not done")


def _compare_final_states(baseline: Iterable[FinalState], disturbed: Iterable[FinalState]) -> Iterator[Difference]:
    """Compare each rank's final state."""
    last = {end.rank: end for end in sorted(disturbed, key=lambda end: end.attempt)}
    for end in baseline:
        other = last.get(end.rank)
        if other is None:
            yield Difference(WEIGHTS, "", end.step, end.rank, 0, "final state", "none")
            continue
        for name in sorted({*end.state, *other.state}):
            was = end.state.get(name)
            now = other.state.get(name)
            if was != now or end.step != other.step:
                yield Difference(WEIGHTS, name, other.step, end.rank, other.attempt, was, now)
