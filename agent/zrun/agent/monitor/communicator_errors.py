"""Finds asynchronous NCCL errors in a rank's output. torch logs one at once, and exits up to a minute later."""

from collections.abc import Mapping, Sequence
from typing import Final

from zrun.core.diagnosis.device_errors import logged_nccl_error, summarize

_MESSAGE_CHARS: Final = 2000
"""NCCL names the cause a few lines into its message, and those lines may arrive in a later block."""
_REPORTED_CHARS: Final = 500
_RUN_AHEAD_S: Final = 5.0
"""A host that still makes progress this long after the error has recovered."""


class CommunicatorErrors:
    """Tracks the errors of one attempt's local ranks. `env` is the job file's; times are monotonic."""

    def __init__(self, env: Mapping[str, str]) -> None:
        # In these two modes, torch does not end the process after an error.
        self._script_handles_errors = env.get("TORCH_NCCL_ASYNC_ERROR_HANDLING") in {"0", "2"}
        self._logged: dict[int, tuple[float, str]] = {}

    def scan(self, rank: int, texts: Sequence[str | list[str]], now: float) -> None:
        if self._script_handles_errors:
            return
        for text in texts:
            output = text.removesuffix("\n") if isinstance(text, str) else "\n".join(text)
            if message := logged_nccl_error(output):
                self._logged[rank] = now, message[:_MESSAGE_CHARS]
            elif rank in self._logged:
                at, message_so_far = self._logged[rank]
                self._logged[rank] = at, f"{message_so_far}\n{output[:_MESSAGE_CHARS]}"[:_MESSAGE_CHARS]

    def unresolved(self, moved_at: Mapping[int, float]) -> dict[str, str]:
        """Return the error of each rank that has not recovered. `moved_at` says when each rank last made progress."""
        return {
            str(rank): summarize(message).strip()[:_REPORTED_CHARS]
            for rank, (at, message) in self._logged.items()
            if moved_at.get(rank, 0.0) < at + _RUN_AHEAD_S
        }
