"""Derives progress from the ranks' output (`watchdog.log_pattern`) for scripts whose steps no hook can see.

A step count in the heartbeat takes precedence. Ranks that print no steps inherit the most recently printed one. Times
are monotonic.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.heartbeat_reader import HeartbeatState

_PIECE: Final = 1 << 12
_BEFORE_STEPS: Final = {Phase.BOOT, Phase.SETUP}


@dataclass(frozen=True, slots=True)
class _PrintedStep:
    """The latest step that a rank has printed. `changes` counts how often it has printed a new one."""

    step: int
    at: float
    step_s: float = 0.0
    changes: int = 1


class LogSteps:
    """Tracks the steps that local ranks print. `pattern` has a group named `step`; None disables tracking."""

    def __init__(self, pattern: str | None) -> None:
        self._pattern = re.compile(pattern) if pattern is not None else None
        self._printed: dict[int, _PrintedStep] = {}

    def scan(self, rank: int, texts: Sequence[str | list[str]], now: float) -> None:
        """Record the last step in a rank's new output, which is given oldest first as strings or lists of lines."""
        if self._pattern is None:
            return
        for text in reversed(texts):
            pieces = _from_the_end(text) if isinstance(text, str) else reversed(text)
            for piece in pieces:
                matches = list(self._pattern.finditer(piece))
                if matches:
                    self._record(rank, int(matches[-1]["step"]), now)
                    return

    def _record(self, rank: int, step: int, now: float) -> None:
        previous = self._printed.get(rank)
        if previous is None:
            self._printed[rank] = _PrintedStep(step, now)
        elif previous.step != step:  # a repeated number is not progress
            step_s = (now - previous.at) / max(1, step - previous.step)
            self._printed[rank] = _PrintedStep(step, now, step_s, previous.changes + 1)

    @property
    def has_steps(self) -> bool:
        return bool(self._printed)

    def apply_to_member(self, heartbeat: HeartbeatState) -> HeartbeatState:
        """Count the script's printed steps as progress of a rank that it has started, which may rest between tasks."""
        if not self._printed:
            return heartbeat
        printed = max(self._printed.values(), key=lambda printed: printed.at)
        if not heartbeat.completed_step:
            return _with_printed_step(heartbeat, printed)
        return replace(
            heartbeat, step_s=max(heartbeat.step_s, printed.step_s), progress_at=max(heartbeat.progress_at, printed.at)
        )

    def apply_to(self, heartbeats: Mapping[int, HeartbeatState]) -> dict[int, HeartbeatState]:
        """Return the heartbeats, with printed steps filled in where they have no step count."""
        if not self._printed:
            return dict(heartbeats)
        latest_of_any_rank = max(self._printed.values(), key=lambda printed: printed.at)
        return {
            rank: heartbeat
            if heartbeat.completed_step
            else _with_printed_step(heartbeat, self._printed.get(rank, latest_of_any_rank))
            for rank, heartbeat in heartbeats.items()
        }


def _from_the_end(text: str) -> Iterator[str]:
    """Yield chunks of complete lines from the end, where the latest step is usually found."""
    end = len(text)
    while end:
        begin = text.rfind("\n", 0, max(0, end - _PIECE)) + 1
        yield text[begin:end]
        end = begin


def _with_printed_step(heartbeat: HeartbeatState, printed: _PrintedStep) -> HeartbeatState:
    """Return the heartbeat as if the rank had reported the printed step itself."""
    phase = heartbeat.phase
    # No hook has seen the training begin, so the heartbeat may still show the set-up, whose timeout would then apply.
    if phase in _BEFORE_STEPS:
        phase = Phase.STEP if printed.changes > 1 else Phase.FIRST_STEP
    return replace(
        heartbeat,
        phase=phase,
        step=printed.step,
        completed_step=printed.step,
        is_step_printed=True,
        step_s=printed.step_s,
        progress_count=heartbeat.progress_count + printed.changes,
        progress_at=max(heartbeat.progress_at, printed.at),
    )
