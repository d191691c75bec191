"""Shows the ranks' debugger prompts, one rank at a time, and sends them this process's input."""

import math
import os
import select
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, TextIO

from zrun.core.ipc.debugger import DEBUGGER_PHASE, KEEPALIVE_S, DebugChannel
from zrun.core.run_dir import RunFolder
from zrun.decisions.views.schema import JobStatus

SWITCH_AFTER_S: Final = 1.0
"""How long a rank keeps the terminal after it continues. After `next`, it is usually back by then."""


def ranks_at_prompt(status: JobStatus) -> list[int]:
    ranks = (rank for node in status["nodes"] for rank in node["ranks"])
    return [rank["rank"] for rank in ranks if rank["phase"] == DEBUGGER_PHASE and rank["state"] == "alive"]


@dataclass(slots=True)
class _Prompt:
    """The conversation with one rank's debugger."""

    rank: int
    channel: DebugChannel
    unshown: str = ""
    """The rank's output that has not been printed yet."""
    request: str = ""
    """The id of the rank's pending request for a line of input, if any."""
    left_at: float = math.inf
    """When the rank continued. It is infinite while the rank is in the debugger."""

    def receive(self, now: float) -> None:
        """Read the rank's messages: `text` is output, `request` asks for a line, and `left` says that it continues."""
        for message in self.channel.receive():
            self.unshown += message.get("text", "")
            self.request = message.get("request", self.request)
            # A pending request means that the rank is in the debugger, even if it has left before.
            if self.request:
                self.left_at = math.inf
            elif message.get("left"):
                self.left_at = now


class DebugConsole:
    """Connects the terminal to the ranks that are at a breakpoint.

    `update` opens a channel to each such rank, and `poll` relays text. The lowest waiting rank gets the terminal, and
    keeps it until it has been out of the debugger for SWITCH_AFTER_S. The others' output is held back meanwhile. The
    descriptor `stdin` is read only while a rank waits for a line.
    """

    def __init__(self, folder: RunFolder, output: TextIO, stdin: int = 0) -> None:
        self._folder = folder
        self._output = output
        self._stdin = stdin
        self._typed = b""
        """Input that has been read, but not yet sent to a rank."""
        self._attempt = 0
        self._prompts: dict[int, _Prompt] = {}
        self._current: _Prompt | None = None
        self._keepalive_at = -math.inf
        """When the waiting ranks were last told that a terminal is attached. -inf makes that due at once."""

    @property
    def holds_terminal(self) -> bool:
        """Whether a rank has the terminal or is about to get it."""
        return self._current is not None or any(prompt.left_at == math.inf for prompt in self._prompts.values())

    def update(self, status: JobStatus) -> None:
        """Attach to the ranks that have reached a prompt."""
        if (attempt := status["attempt"]) != self._attempt:
            self._attempt = attempt
            self._prompts = {}
            self._current = None
        for rank in set(ranks_at_prompt(status)) - self._prompts.keys():
            with suppress(OSError):  # another user's run
                self._prompts[rank] = _Prompt(rank, DebugChannel(self._folder.root, attempt, rank, terminal=True))
                self._keepalive_at = -math.inf

    def poll(self, now: float, before_output: Callable[[], None] = lambda: None) -> None:
        """Relay output and at most one line of input, without blocking."""
        with suppress(OSError):  # a full disk or a closed terminal must not end the viewer
            self._relay(now, before_output)

    def _relay(self, now: float, before_output: Callable[[], None]) -> None:
        for prompt in self._prompts.values():
            prompt.receive(now)
        waiting = [prompt for _, prompt in sorted(self._prompts.items()) if prompt.request]
        if waiting and now - self._keepalive_at >= KEEPALIVE_S and self._in_foreground():
            self._keepalive_at = now
            for prompt in waiting:
                prompt.channel.send()  # an empty message tells the rank that a terminal is still attached

        if self._current is None or now - self._current.left_at >= SWITCH_AFTER_S:
            self._current = waiting[0] if waiting else None
        if (current := self._current) is None:
            return

        # An unfinished line is held back until the rank asks for input, which shows that it is the prompt, "(Pdb) ".
        lines, newline, current.unshown = current.unshown.rpartition("\n")
        text = lines + newline
        if current.request and current.unshown:
            text = f"{text}[rank {current.rank}] {current.unshown}"
            current.unshown = ""
        before_output()
        print(text, end="", file=self._output, flush=True)

        if current.request and (line := self._read_line()) is not None:
            current.channel.send(reply=current.request, line=line)
            current.request = ""

    def _in_foreground(self) -> bool:
        """Whether this process may read its input. A background process that reads its terminal is stopped."""
        try:
            return os.tcgetpgrp(self._stdin) == os.getpgrp()
        except OSError:
            return True  # not the controlling terminal

    def _read_line(self) -> str | None:
        """Return a line, an empty string at the end of input, or None if there is neither yet."""
        with suppress(OSError):  # unreadable input, as under nohup, has ended
            while b"\n" not in self._typed:
                if not self._in_foreground() or not select.select([self._stdin], [], [], 0)[0]:
                    return None
                if not (data := os.read(self._stdin, 4096)):
                    break
                self._typed += data
        line, newline, self._typed = self._typed.partition(b"\n")
        return (line + newline).decode(errors="replace")
