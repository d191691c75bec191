"""Compares the losses, samples and weights of two runs bit for bit, and finds the first difference.

Anything that could not be compared is reported with the reason, never as equal.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from zrun.drill.traces import FinalState, RunTrace, Step

EQUAL: Final = "equal"
DIFFERENT: Final = "different"
NOT_COMPARED: Final = "not looked at"
LOSSES: Final = "losses"
SAMPLES: Final = "samples"
WEIGHTS: Final = "weights"
STEPS: Final = "steps"
"""Reported only if the runs' steps differ."""
_OTHER: Final = "other"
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

    def __str__(self) -> str:
        of = f"{self.what} {self.name}".rstrip()
        at = f"step {self.step}, rank {self.rank}" + (f", attempt {self.attempt}" if self.attempt else "")
        one, other = (
            f"{value}" if len(f"{value}") <= _SHOWN + 6 else f"{f'{value}'[:_SHOWN]}…"
            for value in (self.undisturbed, self.disturbed)
        )
        return f"{of} at {at}: {one} undisturbed, {other} disturbed"


@dataclass(frozen=True, slots=True)
class Comparison:
    """Each of losses, samples and weights (and steps, where they differ) is EQUAL, DIFFERENT or NOT_COMPARED."""

    outcome: dict[str, str]
    why_not: dict[str, str]
    first: Difference | None
    others: tuple[str, ...]
    """Other metrics that differ, such as timings. They are reported but do not fail the comparison."""
    steps: int
    again: int
    """Repeated steps in the disturbed run, summed over ranks."""


def compare(baseline: RunTrace, disturbed: RunTrace, until: int | None = None) -> Comparison:
    """Compare two runs. With `until`, compare only up to that step and skip the final weights."""
    if not baseline.session:
        reason = "the script has no Session, so its training data is unknown"
        unseen = dict.fromkeys((LOSSES, SAMPLES, WEIGHTS), NOT_COMPARED)
        return Comparison(unseen, dict.fromkeys(unseen, reason), None, (), baseline.last_step, 0)
    known = {(one.rank, one.step): one for one in baseline.steps if until is None or one.step <= until}
    seen = [one for one in disturbed.steps if until is None or one.step <= until]
    found = [*_missing(known.values(), seen), *_compare_steps(known, seen)]
    why_not: dict[str, str] = {}
    if not any(_is_loss(name) for one in known.values() for name in one.metrics):
        why_not[LOSSES] = "the script reports none (run.report(loss=…))"
    if all(one.batch is None for one in known.values()):
        why_not[SAMPLES] = "the Session has no Loader"
    if until is not None:
        why_not[WEIGHTS] = f"a batch is skipped at step {until + 1}"
    elif not baseline.ends:
        why_not[WEIGHTS] = "no rank completed its Session in the undisturbed run"
    else:
        found += _compare_final_states(baseline.ends, disturbed.ends)
    strict = [one for one in found if one.what != _OTHER and one.what not in why_not]
    strict.sort(key=lambda one: (one.what == WEIGHTS, one.step, one.what == LOSSES))
    outcome = {
        what: NOT_COMPARED if what in why_not else DIFFERENT if any(d.what == what for d in strict) else EQUAL
        for what in (LOSSES, SAMPLES, WEIGHTS)
    }
    if any(d.what == STEPS for d in strict):
        outcome[STEPS] = DIFFERENT
    others = sorted({one.name for one in found if one.what == _OTHER})
    steps = len({one.step for one in known.values()})
    again = len(seen) - len({(one.rank, one.step) for one in seen})
    return Comparison(outcome, why_not, strict[0] if strict else None, tuple(others), steps, again)


def _is_loss(name: str) -> bool:
    return "loss" in name.lower()


def _missing(known: Iterable[Step], seen: Iterable[Step]) -> Iterator[Difference]:
    """Yield steps that no rank ran. A step missed only by the failed rank is recovered from another's state."""
    done = {one.step for one in seen}
    for one in known:
        if one.step not in done:
            yield Difference(STEPS, "", one.step, one.rank, 0, one.batch or "done", "not done")


def _compare_steps(known: dict[tuple[int, int], Step], seen: Iterable[Step]) -> Iterator[Difference]:
    """Compare every step of the disturbed run, including repeated ones."""
    for one in seen:
        before = known.get((one.rank, one.step))
        if before is None:
            yield Difference(STEPS, "", one.step, one.rank, one.attempt, "not done", one.batch or "done")
            continue
        if before.batch != one.batch:
            yield Difference(SAMPLES, "", one.step, one.rank, one.attempt, before.batch, one.batch)
        for name in sorted({*before.metrics, *one.metrics}):
            was, now = before.metrics.get(name), one.metrics.get(name)
            if was != now:
                what = LOSSES if _is_loss(name) else _OTHER
                yield Difference(what, name, one.step, one.rank, one.attempt, was, now)


def _compare_final_states(baseline: Iterable[FinalState], disturbed: Iterable[FinalState]) -> Iterator[Difference]:
    """Compare each rank's final state."""
    last = {end.rank: end for end in sorted(disturbed, key=lambda end: end.attempt)}
    for end in baseline:
        other = last.get(end.rank)
        if other is None:
            yield Difference(WEIGHTS, "", end.step, end.rank, 0, "final state", "none")
            continue
        for name in sorted({*end.state, *other.state}):
            was, now = end.state.get(name), other.state.get(name)
            if was != now or end.step != other.step:
                yield Difference(WEIGHTS, name, other.step, end.rank, other.attempt, was, now)
