"""Decides what the content of a stream's batches proves about a resume.

A streaming dataset has no indices to compare, so `RepeatedSteps` compares digests of its batches instead.
"""

from collections import Counter

from zrun.formats.batches.records import RankRecord


class RepeatedStream:
    """Holds the digests that the steps of an earlier attempt have recorded.

    The same content proves the same samples, unless all batches look alike. Other content proves nothing by itself,
    because an augmentation may be random. It counts only if it was that of another step, or if the same pass has
    already repeated a step exactly.
    """

    def __init__(self, earlier: RankRecord) -> None:
        self._contents = {step: earlier.content_of(step) for step in earlier.steps}
        self._passes = earlier.passes
        self._exact_pass: list[int] | None = None
        self._last_step = max(earlier.steps, default=0)
        self._has_variety = len({digest for content in self._contents.values() for digest in content}) > 1

        # A digest identifies a step only if no pass over the stream has had it twice.
        uses = Counter(
            (str(earlier.passes.get(step)), digest) for step, content in self._contents.items() for digest in content
        )
        common = {digest for (_, digest), count in uses.items() if count > 1}
        self._distinctive = {digest for _, digest in uses} - common

    def evidence(self, step: int, record: RankRecord) -> tuple[list[str], list[str]] | None:
        """Return a step's digests in the earlier attempt and in `record`, or None if they prove nothing."""
        before = self._contents.get(step, [])
        now = record.content_of(step)
        if not (before and now and self._has_variety):
            return None
        if step == self._last_step and now[: len(before)] == before:  # the fault came between its micro-batches
            return before, before
        # Compare only the ends, because an attempt's first step may also have read the batches that it skipped.
        if now[-len(before) :] == before[-len(now) :]:
            self._exact_pass = self._passes[step]
            return before, now

        is_misplaced = now[-1] != before[-1] and now[-1] in self._distinctive
        if is_misplaced or self._passes[step] == self._exact_pass:
            return before, now
        return None
