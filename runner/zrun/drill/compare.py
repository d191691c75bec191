"""Compares the samples, rates, losses and weights of two runs bit for bit, and finds the first difference.

Those four are the *aspects* of a step. Anything that could not be compared is reported with the reason, never as equal.

`zrun drill` makes both runs: the *baseline* without faults, and the *disturbed* run with faults. Start at `compare`.
The file also defines `Check`, the result of the drill's two other comparisons (restores.py and saved_files.py).
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from zrun.core.strings.formatting import format_list
from zrun.drill.traces import FinalState, RunTrace, Step
from zrun.formats import step_records
from zrun.formats.step_records import ChangedValue, Part

EQUAL: Final = "equal"
DIFFERENT: Final = "different"
NOT_COMPARED: Final = "not looked at"
LOSSES: Final = Part.LOSSES.value
SAMPLES: Final = Part.SAMPLES.value
RATES: Final = Part.RATES.value
WEIGHTS: Final = Part.WEIGHTS.value
FILES: Final = "files"
STEPS: Final = "steps"
"""Reported only if the runs' steps differ."""
_ASPECTS: Final = (LOSSES, SAMPLES, RATES, WEIGHTS)
_CAUSES_FIRST: Final = (STEPS, SAMPLES, RATES, LOSSES, WEIGHTS)
"""The order of differences within one step. Other samples cause another loss, and that causes other weights."""
_UNSEEN: Final = {
    LOSSES: "zrun saw no loss",
    SAMPLES: "they do not come from a map-style DataLoader",
    RATES: "zrun saw no optimizer with a learning rate",
    WEIGHTS: "they could not be read",
}
"""For each aspect, the reason to give if no step had a value to compare."""
_UNSEEN_IN_SESSION: Final = _UNSEEN | {
    LOSSES: "the script reports none (run.report(loss=…))",
    SAMPLES: "the Session has no Loader",
}
_SHOWN_CHARACTERS: Final = 24


@dataclass(frozen=True, slots=True)
class Difference:
    """One value of the aspect `what` in which two runs differ.

    `name` identifies the metric or tensor. `attempt` is that of the disturbed run, or 0 if none applies. Values are as
    traced, or None if a run has none.
    """

    what: str
    name: str
    step: int
    rank: int
    attempt: int
    undisturbed: str | None
    disturbed: str | None

    def describe(self, first: str = "undisturbed", second: str = "disturbed") -> str:
        subject = f"{self.what} {self.name}".rstrip()
        position = f"step {self.step}, rank {self.rank}" + (f", attempt {self.attempt}" if self.attempt else "")
        if self.what == FILES:
            return f"the tensors in {self.name}"
        return f"{subject} at {position}: {_shorten(self.undisturbed)} {first}, {_shorten(self.disturbed)} {second}"

    def __str__(self) -> str:
        return self.describe()


def _shorten(value: str | None) -> str:
    """Cut a long value, unless that would save only a few characters."""
    text = str(value)
    return text if len(text) <= _SHOWN_CHARACTERS + 6 else f"{text[:_SHOWN_CHARACTERS]}…"


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of comparing the steps of two runs."""

    outcome_by_aspect: dict[str, str]
    """EQUAL, DIFFERENT or NOT_COMPARED for each aspect. The key STEPS is added if the runs made different steps."""
    why_not: dict[str, str]
    """The reason for each aspect that is NOT_COMPARED."""
    differences: tuple[Difference, ...]
    """The first difference of each aspect in each attempt, sorted by step."""
    other_differing_metrics: tuple[str, ...]
    """Other metrics that differ, such as timings. They are reported but do not fail the comparison."""
    steps: int
    """The number of the baseline's steps that the comparison covers."""
    repeated_step_count: int
    """Repeated steps in the disturbed run, summed over ranks."""
    coverage_gaps: tuple[str, ...] = ()
    """Sentences that say what was left out of the equal aspects. Each begins with the aspect's name."""

    @property
    def first_difference(self) -> Difference | None:
        return next(iter(self.differences), None)


@dataclass(slots=True)
class Check:
    """The result for the restored states, or for the saved files."""

    why_not: str = ""
    """The reason, in case that nothing was compared."""
    compared_count: int = 0
    """How many states or files were compared."""
    differences: list[Difference] = field(default_factory=list)
    left_out: list[str] = field(default_factory=list)

    @property
    def outcome(self) -> str:
        if self.differences:
            return DIFFERENT
        return EQUAL if self.compared_count else NOT_COMPARED


def compare(baseline: RunTrace, disturbed: RunTrace, until: int | None = None) -> Comparison:
    """Compare each step of the disturbed run with the baseline's, as often as restarts have repeated it.

    `until` is the last step before the disturbed run skipped a batch, if it skipped one. The runs are then meant to
    diverge, so later steps and all weights are left out.
    """
    baseline_steps = {(step.rank, step.step): step for step in baseline.steps if until is None or step.step <= until}
    disturbed_steps = [step for step in disturbed.steps if until is None or step.step <= until]
    tally = _Tally(baseline)
    tally.add(_missing_steps(baseline_steps.values(), disturbed_steps))
    for step in disturbed_steps:
        tally.compare_step(baseline_steps.get((step.rank, step.step)), step)
    # `final_states` has each rank's final state, which only a script with a Session records.
    if until is None and baseline.final_states:
        tally.add(_compare_final_states(baseline.final_states, disturbed.final_states))
        tally.compared[WEIGHTS].add(baseline.last_step)

    unseen_reasons = _UNSEEN_IN_SESSION if baseline.uses_session else _UNSEEN
    why_not = {aspect: unseen_reasons[aspect] for aspect in _ASPECTS if not tally.compared[aspect]}
    if until is not None:
        why_not[WEIGHTS] = f"a batch is skipped at step {until + 1}"
    differing = {aspect for aspect, _ in tally.first_differences}

    outcome: dict[str, str] = {}
    for aspect in _ASPECTS:
        if aspect in why_not:
            outcome[aspect] = NOT_COMPARED
        elif aspect in differing:
            outcome[aspect] = DIFFERENT
        else:
            outcome[aspect] = EQUAL
    if STEPS in differing:
        outcome[STEPS] = DIFFERENT

    differences = sorted(
        (difference for difference in tally.first_differences.values() if difference.what not in why_not), key=_order
    )
    steps = len({step.step for step in baseline_steps.values()})
    repeated_steps = len(disturbed_steps) - len({(step.rank, step.step) for step in disturbed_steps})
    gaps = tally.gaps([aspect for aspect in _ASPECTS if outcome[aspect] == EQUAL], steps)
    return Comparison(
        outcome_by_aspect=outcome,
        why_not=why_not,
        differences=tuple(differences),
        other_differing_metrics=tuple(sorted(tally.differing_metrics)),
        steps=steps,
        repeated_step_count=repeated_steps,
        coverage_gaps=tuple(gaps),
    )


def _order(difference: Difference) -> tuple[int, int, int]:
    return difference.step, _CAUSES_FIRST.index(difference.what), difference.attempt


@dataclass(slots=True)
class _Tally:
    """Collects, step by step, what was compared and what differs."""

    baseline: RunTrace
    compared: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    """The steps in which each aspect was compared."""
    first_differences: dict[tuple[str, int], Difference] = field(default_factory=dict)
    """The earliest difference, by aspect and attempt."""
    differing_metrics: set[str] = field(default_factory=set)
    """The names of the metrics, other than losses, that differ."""
    _unmatched_models: set[str] = field(default_factory=set)
    """The labels of the models that only one run has had in the last step."""

    def add(self, differences: Iterable[Difference]) -> None:
        for difference in differences:
            first = self.first_differences.setdefault((difference.what, difference.attempt), difference)
            if difference.step < first.step:
                self.first_differences[difference.what, difference.attempt] = difference

    def compare_step(self, before: Step | None, now: Step) -> None:
        """Compare a step of the disturbed run, `now`, with the same step of the baseline, `before`."""
        if before is None:
            self.add([Difference(STEPS, "", now.step, now.rank, now.attempt, undisturbed="not done", disturbed="done")])
            return

        # The empty dict is the tolerances. None are needed, because numbers are traced as text and must be equal.
        comparison = step_records.compare(before.record, now.record, {})
        # The recorded indices of the samples can mislead. For example, a resumed script reads a subset of the dataset,
        # which numbers the same samples differently. Other samples would have an effect: on the loss, or on the weights
        # if no loss was traced. So indices that differ without that effect are not compared.
        effect = Part.LOSSES if Part.LOSSES in comparison.compared_parts else Part.WEIGHTS
        indices_differ = any(isinstance(change.now, list) for change in comparison.changes)  # no other value is a list
        if indices_differ and effect in comparison.identical_parts:
            comparison.compared_parts.remove(Part.SAMPLES)

        for part in comparison.compared_parts:
            self.compared[part.value].add(now.step)
        self.add(
            self._describe(change, now) for change in comparison.changes if change.part in comparison.compared_parts
        )
        self.differing_metrics |= {name for name, _ in before.metrics.items() ^ now.metrics.items()}

        if now.step == self.baseline.last_step:
            baseline_labels = before.record.parts.get(Part.WEIGHTS, {}).keys()
            disturbed_labels = now.record.parts.get(Part.WEIGHTS, {}).keys()
            self._unmatched_models |= baseline_labels ^ disturbed_labels

    def _describe(self, change: ChangedValue, now: Step) -> Difference:
        """Turn a changed value of the step `now` into a Difference. For weights, name the tensors that differ."""
        name = change.name
        old = _format_value(change.before)
        new = _format_value(change.now)
        if change.part is Part.WEIGHTS:
            old, _, old_prints = old.partition(":")
            new, _, new_prints = new.partition(":")
            name = self._name_tensors(name, old_prints, new_prints)
        return Difference(change.part.value, name, now.step, now.rank, now.attempt, undisturbed=old, disturbed=new)

    def _name_tensors(self, label: str, old_prints: str, new_prints: str) -> str:
        """Name the tensors that differ in the model `label`.

        A model's weights are traced as `digest:prints`, where the *prints* have two characters for each tensor. So
        `a1b2c3` against `a1ffc3` means that the second of three tensors differs.
        """
        names = self.baseline.tensors.get(label, [])
        if not len(old_prints) == len(new_prints) == 2 * len(names):
            # The runs have different numbers of tensors, or their names were not traced.
            return f"of {label}"
        spans = (slice(2 * index, 2 * index + 2) for index in range(len(names)))
        differing = [name for name, span in zip(names, spans, strict=True) if old_prints[span] != new_prints[span]]
        return f"of {label} ({format_list(differing, 3)})" if differing else f"of {label}"

    def gaps(self, equal: Sequence[str], steps: int) -> Iterator[str]:
        """Say what was left out of the aspects that are `equal`."""
        for aspect in equal:
            # Equal weights in the last step make up for earlier steps without any.
            has_final_weights = aspect == WEIGHTS and self.baseline.last_step in self.compared[aspect]
            if len(self.compared[aspect]) < steps and not has_final_weights:
                yield f"{aspect} were compared in {len(self.compared[aspect])} of {steps} steps"
        if WEIGHTS in equal and self._unmatched_models:
            labels = format_list(sorted(self._unmatched_models), 3)
            yield f"weights that only one run had in the end were left out: {labels}"
        if WEIGHTS in equal and self.baseline.unreadable_weights:
            names = format_list(sorted(self.baseline.unreadable_weights), 3)
            yield f"weights that could not be read were left out: {names}"


def _format_value(value: step_records.Value) -> str:
    return f"[{', '.join(value)}]" if isinstance(value, list) else str(value)


def _missing_steps(baseline_steps: Iterable[Step], disturbed_steps: Iterable[Step]) -> Iterator[Difference]:
    """Yield steps that no rank ran. A step missed only by the failed rank is recovered from another's state."""
    done = {step.step for step in disturbed_steps}
    for step in baseline_steps:
        if step.step not in done:
            yield Difference(STEPS, "", step.step, step.rank, attempt=0, undisturbed="done", disturbed="not done")


def _compare_final_states(baseline: Iterable[FinalState], disturbed: Iterable[FinalState]) -> Iterator[Difference]:
    """Compare each rank's final state."""
    last_final_by_rank = {final.rank: final for final in sorted(disturbed, key=lambda final: final.attempt)}
    for baseline_final in baseline:
        disturbed_final = last_final_by_rank.get(baseline_final.rank)
        if disturbed_final is None:
            yield Difference(
                WEIGHTS,
                "",
                baseline_final.step,
                baseline_final.rank,
                attempt=0,
                undisturbed="final state",
                disturbed="none",
            )
            continue

        for name in sorted({*baseline_final.state, *disturbed_final.state}):
            was = baseline_final.state.get(name)
            now = disturbed_final.state.get(name)
            if was != now or baseline_final.step != disturbed_final.step:
                yield Difference(
                    WEIGHTS,
                    name,
                    disturbed_final.step,
                    baseline_final.rank,
                    disturbed_final.attempt,
                    undisturbed=was,
                    disturbed=now,
                )
