"""What splitter.py makes of a block of output: the JSON lines for the log, the warnings, and the last messages.

Within a block, a *chunk* is a run of lines that were encoded together. Other lines are encoded one by one.
"""

from dataclasses import dataclass, field
from typing import Final

from zrun.agent.logs.encode import EncodedChunk
from zrun.agent.logs.parse import ALERT_LEVELS

LAST_LINES: Final = 50
MAX_ALERT_LINES: Final = 100
"""Lines per level and chunk that are retained for forwarding. The rest are only counted."""


@dataclass(frozen=True, slots=True)
class Alert:
    """Lines of one level, warning or above."""

    at: float
    """Unix time."""
    level: str
    texts: list[str]
    """The messages, up to MAX_ALERT_LINES of them. `count` includes the rest."""
    count: int


@dataclass(slots=True)
class ConvertedBlock:
    """The result of converting a block of output."""

    parts: list[bytes] = field(default_factory=list)
    """Each part holds complete JSON lines."""
    alerts: list[Alert] = field(default_factory=list)
    texts: list[str | list[str]] = field(default_factory=list)
    r"""All messages, such as ["a\nb\n", ["c"]]. A chunk adds a string, and a single line adds a list."""
    newest: float = 0.0
    """The Unix time of the latest line."""

    def last_texts(self) -> list[str]:
        """Return the last messages, oldest first."""
        last: list[str] = []
        for text in reversed(self.texts):
            if isinstance(text, list):
                last = text[-LAST_LINES:] + last
            else:
                # Split off only as many lines as are needed, and drop the empty string after the final newline.
                lines = text.rsplit("\n", LAST_LINES + 1)[:-1]
                last = lines + last
            if len(last) >= LAST_LINES:
                break
        return last[-LAST_LINES:]

    def take(self, chunk: EncodedChunk) -> None:
        """Append a chunk, and note its warnings and errors. `chunk.levels` is one level for all lines, or a list."""
        self.parts.append(chunk.lines)
        self.texts.append(chunk.text)
        if isinstance(chunk.levels, str) and chunk.levels not in ALERT_LEVELS:
            return

        if isinstance(chunk.levels, str):
            count = chunk.text.count("\n")
            messages = chunk.text.split("\n", MAX_ALERT_LINES)
            self.alerts.append(Alert(self.newest, chunk.levels, messages[: min(count, MAX_ALERT_LINES)], count))
            return

        messages = chunk.text[:-1].split("\n")
        for level in sorted(ALERT_LEVELS.intersection(chunk.levels)):
            alert_texts = [text for text, line_level in zip(messages, chunk.levels, strict=True) if line_level == level]
            self.alerts.append(Alert(self.newest, level, alert_texts[:MAX_ALERT_LINES], len(alert_texts)))
