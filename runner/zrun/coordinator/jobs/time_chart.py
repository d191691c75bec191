"""The data of the chart of where a job's time goes. Like the other series, it is bounded and only for display."""

from dataclasses import dataclass
from typing import Any, Final

from zrun.core.ipc.time_account import SHOWN, Account

MAX_SPANS: Final = 240
_FIRST_WIDTH_S: Final = 2.0


@dataclass(slots=True)
class _Span:
    attempt: int
    from_s: float
    to_s: float
    seconds: list[float]
    """An average rank's seconds in each part of its time, such as the wait for data, in the order of SHOWN."""


class TimeChart:
    """Divides the job's time into consecutive spans, and sums up how the ranks have spent each.

    Readings are merged into the newest span until it is `_width_s` long. Whenever there are too many spans, that width
    doubles and the spans are merged again.
    """

    def __init__(self) -> None:
        self._spans: list[_Span] = []
        self._width_s = _FIRST_WIDTH_S
        self._unmeasured_waits: list[str] = []

    def add(self, now: float, attempt: int, spent: Account) -> None:
        """Add what was `spent` between two readings of the ranks' running totals. The later one was taken at `now`."""
        seconds = list(spent.seconds().values())
        self._unmeasured_waits = spent.unmeasured_waits()
        last = self._spans[-1] if self._spans else None
        from_s = max(now - spent.total_s, last.to_s if last else 0.0)
        self._append(_Span(attempt, from_s, now, seconds))

        while len(self._spans) > MAX_SPANS:
            spans = self._spans
            # Spans of different attempts are never merged. After very many restarts, the chart loses its oldest ones.
            if len({span.attempt for span in spans}) > MAX_SPANS // 2:
                del spans[0]
                continue
            self._width_s *= 2
            self._spans = []
            for span in spans:
                self._append(span)

    def _append(self, span: _Span) -> None:
        last = self._spans[-1] if self._spans else None
        if last is None or last.attempt != span.attempt:
            self._spans.append(span)
        elif last.to_s - last.from_s >= self._width_s:
            span.from_s = last.to_s  # close the gap that a delayed report would leave
            self._spans.append(span)
        else:
            last.to_s = span.to_s
            last.seconds = [own + more for own, more in zip(last.seconds, span.seconds, strict=True)]

    def ends(self) -> dict[int, float]:
        return {span.attempt: span.to_s for span in self._spans}

    def to_dict(self) -> dict[str, Any]:
        spans = self._spans
        return {
            "unseen": self._unmeasured_waits,
            "attempt": [span.attempt for span in spans],
            "from_s": [round(span.from_s, 3) for span in spans],
            "to_s": [round(span.to_s, 3) for span in spans],
            **{name: [round(span.seconds[index], 4) for span in spans] for index, name in enumerate(SHOWN)},
        }

    @classmethod
    def from_dict(cls, columns: dict[str, Any]) -> "TimeChart":
        """Rebuild a chart from `to_dict`. Raises ValueError, TypeError or KeyError for invalid columns."""
        chart = cls()
        chart._unmeasured_waits = [str(name) for name in columns["unseen"]]
        for attempt, *times in zip(*(columns[name] for name in ("attempt", "from_s", "to_s", *SHOWN)), strict=True):
            from_s, to_s, *seconds = map(float, times)
            chart._spans.append(_Span(int(attempt), from_s, to_s, seconds))
        return chart
