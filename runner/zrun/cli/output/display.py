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
"""Starts a warning in a rank's log. The job's status has the same warning, and only one of the two is shown."""


def notice_key(text: str) -> str:
    """Return the text without its rank number, so that equal warnings of several ranks are shown once."""
    return re.sub(r"^warning: rank \d+:? ", "warning: ", text)


@dataclass(slots=True)
class Display:
    """Prints zrun's messages and the ranks' output, which reaches the terminal in one of two ways.

    Either this class reads `rank_lines` from the ranks' logs, and prints each with its rank as a prefix. Or a separate
    process, `output_passthrough`, attaches to the ranks' stdout and stderr and copies them to the terminal. zrun's
    messages then go through that process too, so that they keep their place among the ranks' lines.
    """

    rank_lines: RankLines | None = None
    output_passthrough: Passthrough | None = None
    data_on_stdout: bool = False
    """The command prints data of its own, as with --json, so the ranks' lines go to stderr."""
    progress: Progress = field(default_factory=Progress)
    shown_notices: set[str] = field(default_factory=set)

    def say(self, text: str, style: str | None = None) -> None:
        """Show the text as it is, without a prefix."""
        self.progress.clear()
        if self.output_passthrough is None:
            console.say(text, style)
        else:
            self.output_passthrough.say(text, style)

    def message(self, text: str, style: str | None = None) -> None:
        """Show a line with zrun's prefix. It may quote a script's error, with any character in it."""
        self.say(f"zrun: {console.escape_control_characters(text)}", style)

    def say_once(self, text: str) -> None:
        """Show a message unless it was shown before."""
        if (key := notice_key(text)) not in self.shown_notices:
            self.shown_notices.add(key)
            self.message(text, "yellow")

    def _is_passing_through(self) -> bool:
        """Whether the ranks' output already reaches the terminal, so that showing their logs would repeat it."""
        return self.output_passthrough is not None and self.output_passthrough.attached

    def show_new_lines(self) -> bool:
        """Show the ranks' new lines, and return whether there were any."""
        if self.rank_lines is None or self._is_passing_through():
            return False
        new = list(self.rank_lines.read_new_lines())
        for line in new:
            self.show_line(line)
        return bool(new)

    def show_line(self, line: Line, style: str | None = None) -> None:
        rank = line.get("rank", "?")
        message = full_text(line)
        if message.startswith(_RANK_WARNING):
            self.say_once(f"warning: rank {rank}: {message.removeprefix(_RANK_WARNING)}")
            return

        text = console.render_rank_line(rank, message)
        # A partial line is an update of a progress bar, such as tqdm's. On a terminal, it is redrawn in place.
        if line.get("partial") and self.progress.show_bar(text, time.monotonic()):
            return
        if self.data_on_stdout or self._is_passing_through():
            self.say(text, style)
            return
        self.progress.clear()
        with contextlib.suppress(OSError):  # the terminal has closed, and SIGHUP will follow
            console.put(console.paint(text, style, sys.stdout) if style else text)
