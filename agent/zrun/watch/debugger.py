"""Connects pdb's prompt to the user's terminal, and pauses the watchdog while it is open.

`breakpoint()`, `pdb.post_mortem()` and `torch.distributed.breakpoint()` all prompt through `Pdb.interaction`.

`zrun debug` is at the other end of a DebugChannel. The rank sends it `text` to show, the id of a `request` for a line
of input, an empty `request` once it no longer waits for that line, and `left` when the prompt has closed.
"""

import io
import secrets
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.debugger import DEBUGGER_PHASE, UNATTENDED_S, DebugChannel
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.watch.observers import Observers
from zrun.watch.rank.context import RankContext

_POLL_S: Final = 0.03


def install(patches: Patches, rank: RankContext) -> None:
    if not env.get(env.RUN_DIR):
        return  # the channel to the terminal needs the run directory
    observers = Observers(patches, rank)
    channel: DebugChannel | None = None

    def interaction(original: Callable[..., Any], debugger: Any, *args: Any, **kwargs: Any) -> Any:
        nonlocal channel
        if rank.heartbeat is None:  # a forked child
            return original(debugger, *args, **kwargs)
        with ExitStack() as stack:
            with observers.guard:
                if channel is None:
                    channel = DebugChannel(Path(env.get(env.RUN_DIR)), rank.attempt, rank.rank, terminal=False)
                    print(f"zrun: entering the debugger; `zrun debug {env.get(env.JOB)}` attaches", file=sys.stderr)
                pause = stack.enter_context(_watchdog_paused(rank.heartbeat))
                if debugger.use_rawinput:  # otherwise it has its own streams, as a remote debugger does
                    stack.enter_context(_redirected(debugger, TerminalStream(channel, pause)))
                    stack.callback(observers.guard.call, channel.send, left=True)
            try:
                return original(debugger, *args, **kwargs)
            except SystemExit as ending:
                _mark_if_quit(ending)
                raise

    patches.around("Pdb.interaction", interaction, optional=True)


def _mark_if_quit(ending: SystemExit) -> None:
    """Since Python 3.14, `quit` at a breakpoint calls sys.exit(1). Only a BdbQuit keeps the job from restarting."""
    import bdb

    *_, (frame, _) = traceback.walk_tb(ending.__traceback__)
    if frame.f_code.co_name == "do_quit":
        ending.__cause__ = bdb.BdbQuit()


@contextmanager
def _watchdog_paused(heartbeat: HeartbeatWriter) -> Iterator[Callable[[], None]]:
    """Pause the watchdog during the block.

    It yields a function that pauses again, since a command such as `model.eval()` enters another phase.
    """
    previous = heartbeat.phase

    def pause() -> None:
        nonlocal previous
        # Phase.OWN is a phase with a custom name. The watchdog knows the debugger's by that name.
        if heartbeat.phase != (Phase.OWN, DEBUGGER_PHASE):
            previous = heartbeat.phase
            heartbeat.enter_phase(Phase.OWN, DEBUGGER_PHASE)

    pause()
    try:
        yield pause
    finally:
        heartbeat.enter_phase(*previous)


@contextmanager
def _redirected(debugger: Any, stream: Any) -> Iterator[None]:
    previous = sys.stdin, sys.stdout, sys.stderr, debugger.stdin, debugger.stdout
    sys.stdin = sys.stdout = sys.stderr = debugger.stdin = debugger.stdout = stream
    try:
        yield
    finally:
        sys.stdin, sys.stdout, sys.stderr, debugger.stdin, debugger.stdout = previous


class TerminalStream(io.TextIOBase):
    """The attached terminal as a text file."""

    encoding = "utf-8"

    def __init__(self, channel: DebugChannel, before_read: Callable[[], None]) -> None:
        self._channel = channel
        self._before_read = before_read
        self._log = sys.stderr
        """The rank's real stderr, from before the redirection."""
        self._is_unattended = False
        """pdb may ask for a confirmation before it quits, and must not wait for that too."""

    def write(self, text: str, /) -> int:
        self._channel.send(text=text)
        return len(text)

    def readline(self, _size: int = -1, /) -> str:  # type: ignore[override]
        if self._is_unattended:
            return ""
        self._before_read()
        request = secrets.token_hex(8)
        self._channel.send(request=request)
        try:
            return self._wait_for_reply(request)
        finally:
            self._channel.send(request="")

    def _wait_for_reply(self, request: str) -> str:
        """Return the line that the user has typed. If no terminal is heard from, return "", on which pdb quits."""
        last_message_at = time.monotonic()
        while time.monotonic() - last_message_at < UNATTENDED_S:
            for message in self._channel.receive():
                last_message_at = time.monotonic()
                if message.get("reply") == request:
                    return str(message["line"])
            time.sleep(_POLL_S)
        print(f"zrun: no terminal attached for {UNATTENDED_S / 60:g} minutes; quitting the debugger", file=self._log)
        self._is_unattended = True
        return ""
