"""Turns the stored events into each part's figures and the table. It runs nothing, and needs no GPU."""

import operator
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import count, pairwise
from pathlib import Path

from benchmarks.gpu.stacks import describe_stacks
from benchmarks.gpu.timeline import EVENTS, Timeline, affordable_interval_s, mean_of, median_of, periodic_loss_s

Results = defaultdict[str, Timeline]
"""By the job's name. A job that has not run has an empty timeline."""

_SMALL_WARM_UP_SHARE = 0.25
_RESTORE_LINK = "to the device, pinned"
_MAX_LISTED = 16


def read_results(folders: Iterable[Path]) -> Results:
    jobs = {path.parent.name: path.parent for folder in folders for path in folder.glob(f"*/{EVENTS}")}
    return defaultdict(Timeline, {name: Timeline.read(job) for name, job in jobs.items()})


def _apply(function: Callable[..., float], *values: float | None) -> float | None:
    return None if None in values else function(*values)


def _ratio(value: float | None, reference: float | None) -> float | None:
    return value / reference if value is not None and reference and reference > 0 else None


def _show(value: float | None, unit: str) -> str:
    if value is None:
        return "-"
    factor = {"ms": 1e3, "GB": 1e-9, "GB/s": 1e-9, "%": 100}.get(unit, 1)
    return f"{value * factor:.2f} {unit}".rstrip()


def _show_all(values: Sequence[float | None], unit: str) -> str:
    omitted = ["..."] * (len(values) > _MAX_LISTED)
    return ", ".join([*omitted, *(_show(value, unit) for value in values[-_MAX_LISTED:])]) or "none"


def _show_slowdown(step_s: float | None, reference_s: float | None) -> str:
    return _show(_apply(lambda ratio: ratio - 1, _ratio(step_s, reference_s)), "%")


# The figures


class ZrunFigures:
    """Of a Trainer job under zrun. `bare_step_s` stands in for its quiet steps, if snapshots have affected them all."""

    def __init__(self, timeline: Timeline, bare_step_s: float | None = None) -> None:
        since, until = timeline.steady_period(1)
        self.steady_step_s = mean_of(timeline.durations(1, since, until).values())
        self.whole_step_s = mean_of(timeline.durations(1).values())
        self.quiet_step_s = timeline.quiet_step_s(1, since) or timeline.quiet_step_s(1) or bare_step_s

        snapshots = timeline.snapshots(1)
        self.costs_s = [timeline.cost_s(snapshot, self.quiet_step_s) for snapshot in snapshots]
        steady = [cost_s for cost_s, snapshot in zip(self.costs_s, snapshots, strict=True) if snapshot["at"] >= since]
        self.cost_s = median_of(steady or self.costs_s[-1:])
        self.state_bytes = snapshots[-1]["bytes"] if snapshots else None

        self.restart_s = mean_of(restart.restart_s for restart in timeline.restarts())
        self.lost_s = _apply(operator.mul, timeline.mean_repeated_steps(1, since, until), self.steady_step_s)
        self.recovery_s = _apply(operator.add, self.restart_s, self.lost_s)
        restores_s = [restore["seconds"] for restore in timeline.of_kind("restore") if restore["source"] == "memory"]
        self.restore_rate = _ratio(self.state_bytes, mean_of(restores_s))


class BaselineFigures:
    def __init__(self, timeline: Timeline) -> None:
        allocating = timeline.first("allocating") or {"at": float("inf")}
        self.undisturbed_s = [*timeline.durations(1, until=allocating["at"]).values()]
        self.step_s = mean_of(self.undisturbed_s)

        saves = timeline.snapshots(1)
        quiet_step_s = timeline.quiet_step_s(1)
        self.costs_s = [timeline.cost_s(save, quiet_step_s, until_valid=False) for save in saves]
        self.costs_with_write_s = [timeline.cost_s(save, quiet_step_s) for save in saves]
        self.writes_s = [timeline.latency_s(save) for save in saves]
        self.cost_s = median_of(self.costs_s)
        self.write_s = median_of(self.writes_s)

        self.restart_s = mean_of(restart.restart_s for restart in timeline.restarts())
        self.interval_s = _apply(affordable_interval_s, self.cost_s, self.write_s)
        self.lost_s = _apply(periodic_loss_s, self.interval_s, self.write_s, self.step_s)
        self.recovery_s = _apply(operator.add, self.restart_s, self.lost_s)


def _link_rates(timeline: Timeline) -> dict[str, float]:
    rates = defaultdict(list)
    for event in timeline.of_kind("rate"):
        rates[event["name"]].append(event["bytes"] / event["seconds"])
    return {name: median_of(values) for name, values in rates.items()}


def _small_steps_s(timeline: Timeline) -> list[float]:
    ends = [*timeline.steps(1).values()] or [0]
    return [*timeline.durations(1, ends[0] + _SMALL_WARM_UP_SHARE * (ends[-1] - ends[0])).values()]


def _small_pairs(part: str, results: Results) -> Iterator[tuple[Timeline, Timeline]]:
    """Yield the job under zrun and the bare one, for each complete pair."""
    for pair in count(1):
        sides = (results[f"{part}-{pair}-zrun"], results[f"{part}-{pair}-bare"])
        if not all(map(_small_steps_s, sides)):
            return
        yield sides


def _first_restart_s(timeline: Timeline) -> float | None:
    return next((restart.restart_s for restart in timeline.restarts()), None)


# Each part's description


def describe_part(part: str, results: Results) -> str:
    """Return "" if the part has not run."""
    if part.startswith("small"):
        lines = [*_describe_small(part, results)]
    elif part == "compiled":
        jobs = {launcher: results[f"compiled-{launcher}"] for launcher in ("torchrun", "zrun")}
        lines = [f"{launcher}: {line}" for launcher, timeline in jobs.items() for line in _describe_job(timeline)]
    elif not results[part].first("launch"):
        lines = []
    elif part == "link":
        lines = [*_describe_link(results[part])]
    elif part == "baseline":
        lines = [*_describe_baseline(results[part]), *_describe_job(results[part])]
    else:
        bare_step_s = BaselineFigures(results["baseline"]).step_s if part == "trainer" else None
        lines = [*_describe_zrun(results[part], bare_step_s), *_describe_job(results[part])]
    return "\n  ".join([f"{part}:", *lines]) if lines else ""


def _describe_link(timeline: Timeline) -> Iterator[str]:
    if machine := timeline.first("machine"):
        yield f"{machine['device']}, {machine['cores']} cores, torch {machine['torch']}"
        yield f"creating the context: {_show(machine['context_s'], 's')}"
    for name, rate in _link_rates(timeline).items():
        yield f"{name}: {_show(rate, 'GB/s')}"


def _describe_zrun(timeline: Timeline, bare_step_s: float | None) -> Iterator[str]:
    figures = ZrunFigures(timeline, bare_step_s)
    yield f"state: {_show(figures.state_bytes, 'GB')}; a step without a snapshot: {_show(figures.quiet_step_s, 'ms')}"
    for name, step_s in (("steady state", figures.steady_step_s), ("whole first attempt", figures.whole_step_s)):
        yield (
            f"mean step, {name}: {_show(step_s, 'ms')}; slowdown {_show_slowdown(step_s, figures.quiet_step_s)} "
            f"against its own quiet steps, and {_show_slowdown(step_s, bare_step_s)} against the bare job"
        )
    yield f"each snapshot's cost in the first attempt: {_show_all(figures.costs_s, 'ms')}"

    for attempt in (start["attempt"] for start in timeline.of_kind("main")):
        snapshots = timeline.snapshots(attempt)
        durations = [*timeline.durations(attempt).values()]
        yield (
            f"attempt {attempt}: {len(timeline.steps(attempt))} steps, with a median of "
            f"{_show(median_of(durations), 'ms')}, a mean of {_show(mean_of(durations), 'ms')} and a maximum of "
            f"{_show(max(durations, default=None), 'ms')}; {len(snapshots)} snapshots"
        )
        if snapshots:
            intervals_s = [later["at"] - earlier["at"] for earlier, later in pairwise(snapshots)]
            yield f"  the first is valid {_show(timeline.first_snapshot_s(attempt), 's')} after the first step"
            yield f"  intervals: {_show_all(intervals_s, 's')}"
            yield f"  from its step until each is valid: {_show_all([*map(timeline.latency_s, snapshots)], 's')}"
    yield (
        f"averaged over the moment of a kill: {_show(figures.recovery_s, 's')} = a restart of "
        f"{_show(figures.restart_s, 's')} + {_show(figures.lost_s, 's')} of repeated steps"
    )
    yield f"restore from memory: {_show(figures.restore_rate, 'GB/s')}"


def _describe_baseline(timeline: Timeline) -> Iterator[str]:
    figures = BaselineFigures(timeline)
    yield (
        f"{len(figures.undisturbed_s)} undisturbed steps, with a median of "
        f"{_show(median_of(figures.undisturbed_s), 'ms')} and a mean of {_show(figures.step_s, 'ms')}"
    )
    if allocated := timeline.first("allocated"):
        setup_s = allocated["at"] - timeline.first("allocating")["at"]
        yield f"allocating and pinning, which is not counted: {_show(setup_s, 's')}; a {allocated['writer']} writes"
    saves = zip(timeline.of_kind("save"), timeline.of_kind("staged"), strict=False)
    yield f"until each save is staged: {_show_all([staged['at'] - save['at'] for save, staged in saves], 's')}"
    yield f"until each is durable: {_show_all(figures.writes_s, 's')}"
    yield f"each save's cost: {_show_all(figures.costs_s, 'ms')}"
    yield f"the same with the steps during its write: {_show_all(figures.costs_with_write_s, 'ms')}"
    yield f"the interval that costs 0.5 %, or that the write needs: {_show(figures.interval_s, 's')}"
    yield (
        f"averaged over the moment of a kill: {_show(figures.recovery_s, 's')} = a restart of "
        f"{_show(figures.restart_s, 's')} + {_show(figures.lost_s, 's')} of repeated steps"
    )


def _describe_small(part: str, results: Results) -> Iterator[str]:
    for under_zrun, bare in _small_pairs(part, results):
        comparisons = []
        for name, average in (("mean", mean_of), ("median", median_of)):
            step_s = average(_small_steps_s(under_zrun))
            bare_s = average(_small_steps_s(bare))
            comparisons.append(f"{name} {_show(step_s, 'ms')} against {_show(bare_s, 'ms')}")
            comparisons[-1] += f" ({_show_slowdown(step_s, bare_s)})"
        yield f"{'; '.join(comparisons)}; {len(under_zrun.snapshots(1))} snapshots"


def _describe_job(timeline: Timeline) -> Iterator[str]:
    """Describe the start, the restarts, and the host's memory."""
    launch = timeline.first("launch")
    if launch is None:
        return
    yield f"start: {_describe_phases(timeline.phases(1, launch['at']))}"
    for number, restart in enumerate(timeline.restarts(), 1):
        yield (
            f"kill {number}: first step after {_show(restart.restart_s, 's')}, past the furthest after "
            f"{_show(restart.recovery_s, 's')}; repeated steps: {restart.repeated_steps}"
        )
        yield f"  {_describe_phases(restart.phases)}"
        if restore := timeline.first("restore", restart.attempt):
            yield f"  of these, the restore from {restore['source']}: {_show(restore['seconds'], 's')}"
        yield from describe_stacks(timeline, restart.attempt)
    if available := [event["available"] for event in timeline.of_kind("memory")]:
        yield f"available host memory: {_show(available[0], 'GB')} at first, and at least {_show(min(available), 'GB')}"
    if (end := timeline.first("end")) and end["error"]:
        yield f"incomplete: {end['error']}"


def _describe_phases(phases: dict[str, float]) -> str:
    return "; ".join(f"{name} {_show(seconds, 's')}" for name, seconds in phases.items())


# The table


@dataclass(frozen=True)
class Row:
    name: str
    unit: str
    value: float | None
    baseline: float | None
    target: str
    max_value: float | None = None
    max_ratio: float | None = None
    min_ratio: float | None = None
    is_absent: bool = False
    """The job has waited for the event beyond the target, and it has not come."""

    @property
    def verdict(self) -> str:
        checks = []
        if self.max_value is not None:
            checks.append(_apply(operator.le, self.value, self.max_value))
        if self.max_ratio is not None:
            checks.append(_apply(lambda value, baseline: value <= self.max_ratio * baseline, self.value, self.baseline))
        if self.min_ratio is not None:
            checks.append(_apply(lambda value, baseline: value >= self.min_ratio * baseline, self.value, self.baseline))
        if self.is_absent or False in checks:
            return "missed"
        return "not measured" if self.value is None or None in checks else "met"

    def cells(self) -> list[str]:
        ratio = _ratio(self.value, self.baseline)
        value = "none" if self.is_absent else _show(self.value, self.unit)
        shown_ratio = "-" if ratio is None else f"{ratio:.3f}"
        return [self.name, value, _show(self.baseline, self.unit), shown_ratio, self.target, self.verdict]


def list_rows(results: Results) -> list[Row]:
    baseline = BaselineFigures(results["baseline"])
    zrun = ZrunFigures(results["trainer"], baseline.step_s)
    link_rate = _link_rates(results["link"]).get(_RESTORE_LINK)
    compiled_s = [_first_restart_s(results[f"compiled-{launcher}"]) for launcher in ("zrun", "torchrun")]
    return [
        Row(
            "From a kill until past the furthest step",
            "s",
            zrun.recovery_s,
            baseline.recovery_s,
            "10 s, and a ratio of 0.25",
            max_value=10,
            max_ratio=0.25,
        ),
        Row("A step in the steady state", "ms", zrun.steady_step_s, baseline.step_s, "+0.5 %", max_ratio=1.005),
        Row("A step, with allocation and pinning", "ms", zrun.whole_step_s, baseline.step_s, "+0.5 %", max_ratio=1.005),
        _small_row("A small model's step, with Session", "small", results),
        _small_row("A small model's step, with Trainer", "small-trainer", results),
        Row("One snapshot's cost", "ms", zrun.cost_s, baseline.cost_s, "a ratio of 0.5", max_ratio=0.5),
        _first_snapshot_row("From the first step to the first snapshot", results["trainer"], 1, 20),
        _first_snapshot_row("The same after a restart", results["trainer"], 2, 20),
        Row("A restore, beside the link", "GB/s", zrun.restore_rate, link_rate, "a ratio of 0.5", min_ratio=0.5),
        Row("A compiled job's restart", "s", *compiled_s, "a ratio of 0.5", max_ratio=0.5),
        _first_snapshot_row("A 7B job's first snapshot", results["large"], 1, None),
    ]


def _small_row(name: str, part: str, results: Results) -> Row:
    pairs = [[mean_of(_small_steps_s(side)) for side in pair] for pair in _small_pairs(part, results)]
    step_s = median_of(under_zrun for under_zrun, _ in pairs)
    return Row(name, "ms", step_s, median_of(bare for _, bare in pairs), "+2 %", max_ratio=1.02)


def _first_snapshot_row(name: str, timeline: Timeline, attempt: int, limit_s: float | None) -> Row:
    seconds = timeline.first_snapshot_s(attempt)
    ends = [*timeline.steps(attempt).values()] or [0]
    is_absent = seconds is None and ends[-1] - ends[0] > (limit_s or 0)
    target = f"{limit_s} s" if limit_s else "it gets one"
    return Row(name, "s", seconds, None, target, max_value=limit_s, is_absent=is_absent)


def format_table(results: Results) -> str:
    rows = [["", "zrun", "Baseline", "Ratio", "Target", "Result"], *(row.cells() for row in list_rows(results))]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rows.insert(1, ["-" * width for width in widths])
    lines = [f"| {' | '.join(map(str.ljust, row, widths))} |" for row in rows]
    launches = [launch for timeline in results.values() for launch in timeline.of_kind("launch")]
    if any(launch["settings"]["tiny"] or launch["settings"]["device"] == "cpu" for launch in launches):
        lines.append("\nThese results include a rehearsal, whose figures mean nothing.")
    return "\n".join(lines)
