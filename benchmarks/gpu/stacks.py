"""Summarizes the main thread's stacks during a restart, as a tree of the calls that took the most time."""

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise

from benchmarks.gpu.timeline import Timeline

_MIN_SHARE = 0.02


def describe_stacks(timeline: Timeline, attempt: int) -> list[str]:
    """Each line has a call's total time, and when it was first seen, counted from the start of `main`."""
    start = timeline.first("main", attempt)
    if start is None:
        return []
    # A call that keeps the GIL delays the next sample, so each sample stands for the time since the one before.
    samples = [
        (sample["frames"], before["at"] - start["at"], sample["at"] - before["at"])
        for before, sample in pairwise([start, *timeline.of_kind("stack", attempt)])
    ]
    return [*_describe_calls(samples, 0, 0, _MIN_SHARE * sum(seconds for *_, seconds in samples))]


def _describe_calls(
    samples: list[tuple[list[str], float, float]], depth: int, indent: int, min_s: float
) -> Iterator[str]:
    """A chain of calls without a branch is shown by its first and its last frame."""
    by_frame = defaultdict(list)
    for sample in samples:
        if depth < len(sample[0]):
            by_frame[sample[0][depth]].append(sample)
    for frame, group in by_frame.items():
        total_s = sum(seconds for *_, seconds in group)
        if total_s < min_s:
            continue
        shared = _count_shared_frames([frames for frames, *_ in group])
        chain = frame if shared == depth + 1 else f"{frame} ... {group[0][0][shared - 1]}"
        yield f"{total_s:6.2f} s from {group[0][1]:5.2f} s  {'  ' * indent}{chain}"
        yield from _describe_calls(group, shared, indent + 1, min_s)


def _count_shared_frames(stacks: list[list[str]]) -> int:
    levels = [len(set(frames)) == 1 for frames in zip(*stacks, strict=False)]
    return [*levels, False].index(False)
