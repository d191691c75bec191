"""What a command that follows a job shows: the ranks' output, and zrun's messages in between."""

import contextlib
import re
import sys
import time
from dataclasses import dataclass, field
from typing import Final

from zrun.cli.launcher.passthrough import Passthrough
from zrun.cli.output import console
from zrun.cli.output.progress import Progress
from zrun.cli.output.rank_output import RankLines
from zrun.formats.logs.files import Line, full_text

_RANK_WARNING: Final = "zrun: warning: "
"""Starts a line of a rank's log that also arrives in the job's status."""


def notice_key(text: str) -> str:
    """Equal warnings of several ranks are one notice. Each rank's log has its own."""
    return re.sub(r"^warning: rank \d+:? ", "warning: ", text)


@dataclass(slots=True)
class Display:
    """Shows the ranks' logs with a prefix, unless a console process passes their streams through."""

    lines: RankLines | None = None
    streams: Passthrough | None = None
    data_on_stdout: bool = False
    """The command prints data of its own, so the ranks' lines go to stderr."""
    progress: Progress = field(default_factory=Progress)
    shown_notices: set[str] = field(default_factory=set)

    def say(self, text: str, style: str | None = None) -> None:
        self.progress.clear()
        if self.streams is None:
            console.say(text, style)
        else:
            self.streams.say(text, style)

    def notice(self, text: str) -> None:
        """Show a message unless it was shown before."""
        if (key := notice_key(text)) not in self.shown_notices:
            self.shown_notices.add(key)
            self.say(f"zrun: {text}", "yellow")

    def show_new_lines(self) -> bool:
        """Show the ranks' new lines, and return whether there were any."""
        if self.lines is None or (self.streams is not None and self.streams.attached):
            return False
        new = list(self.lines.new())
        for line in new:
            self.show_line(line)
        return bool(new)

    def show_line(self, line: Line, style: str | None = None) -> None:
        rank = line.get("rank", "?")
        message = full_text(line)
        if message.startswith(_RANK_WARNING):
            self.notice(f"warning: rank {rank}: {message.removeprefix(_RANK_WARNING)}")
            return

        text = console.render_rank_line(rank, message)
        if line.get("partial") and self.progress.show_bar(text, time.monotonic()):
            return
        if self.data_on_stdout or (self.streams is not None and self.streams.attached):
            self.say(text, style)
            return
        self.progress.clear()
        with contextlib.suppress(OSError):  # the terminal hung up; HUP follows
            console.put(console.paint(text, style, sys.stdout) if style else text)
