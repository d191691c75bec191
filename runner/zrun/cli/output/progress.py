"""The progress line of a running job: step, loss, speed and time remaining."""

import sys
import time
from typing import Final, TextIO

from zrun.cli.output.console import format_duration, one_line
from zrun.core.states import FINAL
from zrun.decisions.views.account import BUSY_PAUSE_S, describe_overdue, is_advancing
from zrun.decisions.views.schema import JobStatus

_PLAIN_EVERY_S: Final = 5.0
_BAR_STAYS_S: Final = 10.0
"""How long the script's own progress bar takes the place of ours after its last update."""

_ERASE_LINE: Final = "\r\x1b[K"
_WRAP_OFF: Final = "\x1b[?7l"
_WRAP_ON: Final = "\x1b[?7h"


class Progress:
    """Updates in place on a terminal, and prints every 5 s otherwise. Call `clear()` before other output."""

    def __init__(self, stream: TextIO | None = None, *, now: float | None = None) -> None:
        self._stream = stream or sys.stderr
        self._is_terminal = self._stream.isatty()
        self._shown = ""
        """The text that is on the terminal's last line now."""
        self._printed_at = time.monotonic() if now is None else now
        self._last_step_and_stall = (-1, False)
        """The step of the last plain line, and whether the job stood still."""
        self._bar_until = 0.0

    def show_bar(self, text: str, now: float) -> bool:
        """Redraw a script's progress bar in place. Return False if the output is not a terminal."""
        if not (self._is_terminal and sys.stdout.isatty()):
            return False
        self._write(f"{_ERASE_LINE}{_WRAP_OFF}{text}{_WRAP_ON}")  # `clear` could not erase a wrapped line
        self._shown = text
        self._bar_until = now + _BAR_STAYS_S
        return True

    def update(self, status: JobStatus, now: float) -> None:
        """Refresh the line if it is due."""
        step = status["step"]
        # After a restart, the status keeps the old step until the new attempt has made one.
        is_of_earlier_attempt = bool(status["attempts"]) and not status["attempts"][-1]["last_step"]
        running = status["state"] == "RUNNING" and not is_of_earlier_attempt
        if now < self._bar_until:  # the script's own bar is showing
            return
        if not running or not step:
            self.clear()
            return

        text = format_progress(status)
        if self._is_terminal:
            if text != self._shown:
                self._write(f"{_ERASE_LINE}{text}")
                self._shown = text
            return

        # In a log file, print a line only for a new step, or when the job begins or ceases to stand still.
        step_and_stall = (step, (status["no_progress_s"] or 0.0) >= BUSY_PAUSE_S)
        if now - self._printed_at >= _PLAIN_EVERY_S and step_and_stall != self._last_step_and_stall:
            self._write(text + "\n")
            self._printed_at = now
            self._last_step_and_stall = step_and_stall

    def clear(self) -> None:
        if self._is_terminal and self._shown:
            self._write(_ERASE_LINE)
            self._shown = ""
            self._bar_until = 0.0

    def _write(self, text: str) -> None:
        try:
            self._stream.write(text)
            self._stream.flush()
        except OSError:
            pass  # the terminal hung up; keep following the job


def format_speed(rate: float) -> str:
    # Round to three digits, and format again so that 1234 becomes 1230 and not 1.23e+03.
    return f"{float(f'{rate:.3g}'):g} steps/s" if rate >= 1 else f"{format_duration(1 / rate)} per step"


def _format_loss(status: JobStatus, name: str, *, names_rank: bool) -> str:
    """Name the loss's own step: the current one has no loss yet, and a framework logs only every so many."""
    loss = status.get("loss")
    if loss is None or loss["name"] != name:
        return f"{name} {status['metrics'][name]:.4g}"
    notes = [] if status["state"] in FINAL and loss["step"] == status["step"] else [f"step {loss['step']}"]
    if names_rank and "rank" in loss and sum(len(node["ranks"]) for node in status["nodes"]) != 1:
        notes.append(f"from rank {loss['rank']}")
    text = f"{one_line(name)} {float(loss['value']):.4g}"
    return f"{text} ({', '.join(notes)})" if notes else text


def format_progress(status: JobStatus, *, is_detailed: bool = False) -> str:
    """`step 120/2000  loss 2.312 (step 119)  19.6 steps/s  ETA 1m 35s`.

    With `is_detailed`, it has the loss that the dashboard shows, whatever its name, and says which rank's that is.
    """
    step = status["step"]
    total = status["total_steps"] or 0
    metrics = status["metrics"]
    rate = status["steps_per_s"]
    parts = [f"step {step}/{total}" if total else f"step {step}"]
    losses = [name for name in ("loss", "eval_loss") if isinstance(metrics.get(name), int | float)]
    if is_detailed and (loss := status.get("loss")) is not None and loss["name"] not in losses:
        losses.insert(0, loss["name"])
    parts += [_format_loss(status, name, names_rank=is_detailed) for name in losses]
    # During a hang or a restart, the last speed and its ETA would mislead.
    advancing = is_advancing(status, status["incidents"])
    if advancing and isinstance(metrics.get("tokens_s"), int | float):
        parts.append(f"{metrics['tokens_s']:,.0f} tokens/s")
    if rate and advancing:
        parts.append(format_speed(rate))
        if total > step:
            parts.append(f"ETA {format_duration((total - step) / rate)}")
    if overdue := describe_overdue(status):
        parts.append(overdue)
    return "  ".join(parts)
