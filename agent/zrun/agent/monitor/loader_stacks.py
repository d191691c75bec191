"""Takes the stacks of a rank's DataLoader workers.

The stack of a rank that waits for a batch does not show why; that of a worker does. `zrun.watch.rank.stack_dumps` gives
each worker a thread that answers a signal by appending the stacks to a file in memory.
"""

import asyncio
import contextlib
import os
import re
import signal
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Final

from zrun.core.diagnosis.user_code import UserCode, frames_in, functions_in
from zrun.core.hooks.table import WORKER_LOOP
from zrun.core.host import procfs, syscalls

WORKER_SIGNAL: Final = signal.SIGURG
STUCK_SIGNAL: Final = signal.SIGRTMIN + 5
"""Asks for the stack of a rank or worker in which native code holds the GIL."""
NAME: Final = "zrun-stacks"
"""The name of the thread that answers, and of the file in memory to which it appends."""
_ANSWER_S: Final = 0.75
_POLL_S: Final = 0.02
_HEADING: Final = re.compile(r"^(?:Thread|Current thread|Stack|Process|Python v)\b.*\n", re.MULTILINE)


async def stacks_of_workers(
    rank_pid: int, spy: Callable[[int], Awaitable[str]], ranks: Collection[int] = ()
) -> list[str]:
    """Return the frames of each worker's main thread, innermost first. `spy` returns py-spy's dump, or nothing.

    `ranks` has the pids of all ranks. They may be children of `rank_pid`, and must not be taken for its workers.
    """
    threads = {pid: thread for pid in procfs.descendants(rank_pid, ranks) if (thread := _answering_thread(pid))}
    stacks = await asyncio.gather(*(_stack_of(pid, thread, spy) for pid, thread in threads.items()))
    return [_own_frames(stack) for stack in stacks if stack]


def format_workers(stacks: Sequence[str]) -> str:
    """Count the idle workers and format each distinct stack of the others, as an addition to the rank's dump."""
    busy = Counter(stack for stack in stacks if not _is_idle(stack))
    idle = len(stacks) - busy.total()
    parts = [f"\n{_workers(idle)} idle\n"] if idle else []
    parts += [f"\n{_workers(count)} (most recent call first):\n{stack}" for stack, count in sorted(busy.items())]
    return "".join(parts)


def _workers(count: int) -> str:
    return f"{count} loader worker{'s' if count > 1 else ''}"


def busy_line(stacks: Sequence[str], users: UserCode) -> tuple[str, int] | None:
    """Return where most busy workers are: in the user's code if they have come through it, or else in a library."""
    busy = [stack for stack in stacks if not _is_idle(stack)]
    places = Counter(users.in_stack(stack) or frames_in(stack)[0] for stack in busy)
    return places.most_common(1)[0][0] if places else None


def _is_idle(stack: str) -> bool:
    """Whether the worker's loop only waits for its next task."""
    # The last frame is the worker's loop, so the one before it is what that loop has called.
    calls = functions_in(stack)[-2::-1]
    if not calls:
        return True
    # A proxy for the queue, such as that of `zrun.state.loaders.worker_reports`, passes the call on by the same name.
    _, method = calls[0]
    passed_on = takewhile(lambda call: call[1] == method, calls)
    return any(file.endswith("multiprocessing/queues.py") for file, _ in passed_on)


def _own_frames(dump: str) -> str:
    """Cut the dump after the worker's loop. Below that, a forked worker has the frames of its rank."""
    # The dump has a heading for each thread. The main thread is the one that runs torch's `_worker_loop`.
    main_thread = next((part for part in _HEADING.split(dump) if WORKER_LOOP in part), "")
    inner_frames, loop_name, rest = (main_thread or dump).partition(WORKER_LOOP)
    return inner_frames + loop_name + rest.partition("\n")[0] + "\n"


def _answering_thread(pid: int) -> int | None:
    """Return the id of the thread named NAME, or None if the process has no such thread."""
    tasks = procfs.list_or_empty(procfs.PROC / f"{pid}/task")
    return next((int(task.name) for task in tasks if procfs.read_or_empty(task / "comm").strip() == NAME), None)


async def _stack_of(pid: int, thread: int, spy: Callable[[int], Awaitable[str]]) -> str:
    """Try the answering thread, then py-spy, then STUCK_SIGNAL. Return "" if none of them gives a stack."""
    started = procfs.read_start_time(pid)
    try:
        dump = _dump_file(pid)
        # Given a thread's id, the kernel prefers that thread, so none of the worker's own calls is interrupted.
        if text := await _request(dump, lambda: os.kill(thread, WORKER_SIGNAL)):
            return text
        if text := await spy(pid):  # native code holds the GIL
            return text
        if _catches(pid, STUCK_SIGNAL):
            return await _request(dump, lambda: syscalls.send(pid, STUCK_SIGNAL, started))
    except OSError:
        pass  # the worker has ended
    return ""


def _dump_file(pid: int) -> Path:
    for path in procfs.list_or_empty(procfs.PROC / f"{pid}/fd"):
        with contextlib.suppress(OSError):
            if f"memfd:{NAME}" in str(path.readlink()):
                return path
    raise FileNotFoundError(NAME)


async def _request(dump: Path, ask: Callable[[], object]) -> str:
    """Return what the worker appends to `dump` after `ask`, once it has stopped growing."""
    with dump.open("rb") as file:
        file.seek(0, os.SEEK_END)
        ask()
        deadline = time.monotonic() + _ANSWER_S
        text = b""
        while time.monotonic() < deadline:
            await asyncio.sleep(_POLL_S)
            more = file.read()
            if text and not more:
                break
            text += more
    return text.decode("utf-8", "replace")


def _catches(pid: int, number: int) -> bool:
    """Whether the process has a handler for the signal, which would otherwise kill it."""
    caught = re.search(rb"^SigCgt:\s*([0-9a-f]+)", procfs.read_proc(pid, "status"), re.MULTILINE)
    # SigCgt is a bit mask, whose lowest bit stands for signal 1.
    return caught is not None and bool(int(caught[1], 16) >> (number - 1) & 1)
