"""Writes diagnostics before ranks are killed: stacks, process states and recent collectives.

Collection has a time limit. py-spy reads the stack of a rank that is stopped or does not respond.

`collect` writes all of an incident's files, and `take_stacks` only the stacks. `user_lines`, `library_calls` and
`loader_lines` then pick from each stack the line that messages show. The *watcher* is zrun's thread in each rank, which
writes regular heartbeats.
"""

import asyncio
import json
import re
import shutil
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from signal import SIGRTMIN
from typing import Any, Final

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor import loader_stacks
from zrun.agent.monitor.loader_stacks import STUCK_SIGNAL
from zrun.core.diagnosis.user_code import UserCode, format_location, functions_in
from zrun.core.hooks.table import LOADER_WAIT
from zrun.core.host import procfs, syscalls
from zrun.core.host.private_files import make_folder, write_text
from zrun.core.ipc.heartbeat import Flag
from zrun.core.ipc.heartbeat_reader import CollectiveRecord
from zrun.core.release import stamp
from zrun.core.strings.formatting import format_ranks
from zrun.core.strings.redact import Redactor
from zrun.formats.logs.process_log import read_tail

MAX_COLLECTIVES: Final = 50
"""How many of a rank's latest collectives are written."""
DUMP_SIGNAL: Final = SIGRTMIN + 4
LIMIT_S: Final = 3.0
"""The time for taking the stacks of all ranks."""
LARGEST_DUMP: Final = 1 << 20
BLOCKED_S: Final = 1.0
"""The GIL counts as blocked after this long without a beat from the watcher thread."""
ANSWER_S: Final = 0.5
"""How long a rank gets to write its stacks after the signal."""
LEAVING_S: Final = 0.1
"""A shorter timeout for a rank that is exiting with an exception and may never respond."""
QUIET_S: Final = 0.05
"""A dump that has not grown for this long is complete."""
_ADDRESSES: Final = re.compile(r"\b(pid|process|thread)[ :]*(0x[0-9a-f]+|\d+)|0x[0-9a-f]+", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class DumpTarget:
    """A rank to collect diagnostics from."""

    worker: WorkerRecord
    """The rank's own process, which torchrun calls a worker. It is not one of a DataLoader's workers."""
    dump_file: Path
    """The file to which the rank appends its stacks on the dump signal."""
    recent_collectives: list[CollectiveRecord]
    last_lines: list[str]
    """The end of the rank's output."""


@dataclass(frozen=True, slots=True)
class TakenStacks:
    """By rank: its own dump, and the stacks of its loader's workers if it waits for them."""

    own: dict[int, str] = field(default_factory=dict)
    workers: dict[int, list[str]] = field(default_factory=dict)
    in_meeting: set[int] = field(default_factory=set)
    """The ranks that waited in one of zrun's own exchanges."""


async def collect(targets: Sequence[DumpTarget], into: Path, node: str, now: float, redactor: Redactor) -> TakenStacks:
    """Write stacks/rank-R.txt, stacks/grouped-NODE.txt, node-NODE.json and last-lines/rank-R.txt below `into`.

    Raises OSError if the directory is not writable.
    """
    make_folder(into / "last-lines")
    facts = redactor.value([_facts(target, now) for target in targets])
    write_text(
        into / f"node-{node}.json", json.dumps(stamp({"node": node, "ranks": facts}), indent=2, default=str) + "\n"
    )
    for target in targets:
        if target.last_lines:
            text = "\n".join(target.last_lines) + "\n"
            write_text(into / "last-lines" / f"rank-{target.worker.rank}.txt", redactor.text(text))
    return await take_stacks(targets, into / "stacks", node, redactor)


async def take_stacks(targets: Sequence[DumpTarget], folder: Path, node: str, redactor: Redactor) -> TakenStacks:
    """Write rank-R.txt and grouped-NODE.txt to `folder`. Raises OSError."""
    make_folder(folder)
    living = [target for target in targets if target.worker.alive and target.worker.pid]
    taken = TakenStacks()
    for target in targets:
        # A dead rank cannot be asked, but one that crashed, as with SIGSEGV, has left a stack in its dump file.
        if target not in living and (stack := fatal_stack(target.dump_file)):
            taken.own[target.worker.rank] = stack

    pids = [target.worker.pid for target in living]
    tasks = [asyncio.create_task(_store_stacks(taken, target, pids)) for target in living]
    if tasks:
        _, late = await asyncio.wait(tasks, timeout=LIMIT_S)
        for task in late:
            task.cancel()
        await asyncio.gather(*late, return_exceptions=True)

    texts = {rank: text + loader_stacks.format_workers(taken.workers.get(rank, ())) for rank, text in taken.own.items()}
    for rank in {*texts, *(target.worker.rank for target in living)}:
        write_text(folder / f"rank-{rank}.txt", redactor.text(texts.get(rank) or "no stack available\n"))
    if texts:
        write_text(folder / f"grouped-{node}.txt", redactor.text(group_stacks(texts)))
    return taken


def user_lines(taken: TakenStacks, users: UserCode, start: Path) -> dict[int, str]:
    """Map ranks to the file:line of their innermost frame in user code. Ranks without such a frame are left out.

    `users` tells the user's files from libraries. Paths below the directory `start` are shown relative to it.
    """
    places = {rank: users.in_stack(text) for rank, text in taken.own.items()}
    return {rank: format_location(place, start) for rank, place in places.items() if place is not None}


def library_calls(taken: TakenStacks, users: UserCode, *, in_torch: bool = False) -> dict[int, str]:
    """Map ranks to the library function that they are in, where there is one. See `UserCode.library_call`."""
    # A traceback lists its frames in the opposite order to a dump, so it is left out.
    dumps = {rank: text for rank, text in taken.own.items() if not text.startswith("Traceback")}
    calls = {rank: users.library_call(functions_in(text), in_torch=in_torch) for rank, text in dumps.items()}
    calls.update(dict.fromkeys(taken.in_meeting, "zrun's wait for all ranks"))
    return {rank: call for rank, call in calls.items() if call is not None}


def loader_lines(taken: TakenStacks, users: UserCode, start: Path) -> dict[int, str]:
    """Map ranks to the file:line of a busy worker of their loader, where there is one."""
    places = {rank: loader_stacks.busy_line(stacks, users) for rank, stacks in taken.workers.items()}
    return {rank: format_location(place, start) for rank, place in places.items() if place is not None}


def fatal_stack(dump: Path) -> str:
    """Return the stack that a dead rank wrote on its fatal signal, or an empty string."""
    text = read_tail(dump, most=LARGEST_DUMP)
    at = text.rfind("Fatal Python error")
    return text[at:] if at >= 0 else ""


async def _store_stacks(taken: TakenStacks, target: DumpTarget, rank_pids: list[int]) -> None:
    """Add a rank's stack to `taken`, and the stacks of its loader's workers if it is waiting for a batch."""
    worker = target.worker
    stack = taken.own[worker.rank] = await stack_of(target)
    if Flag.MEETING in worker.flags:
        taken.in_meeting.add(worker.rank)
    # The flag misses a read by a prefetching thread, so also look for the method in which a DataLoader waits.
    if Flag.IN_LOADER in worker.flags or LOADER_WAIT in stack:
        taken.workers[worker.rank] = await loader_stacks.stacks_of_workers(worker.pid, _py_spy_stack, rank_pids)


async def stack_of(target: DumpTarget) -> str:
    """Return a live rank's stack from the first of these sources that gives one, or "".

    1. py-spy, if native code holds the GIL.
    2. The rank's own dump, which it appends to a file on a signal, unless it is stopped.
    3. The traceback that it has reported, if it is exiting with an exception.
    4. py-spy, or its error message.
    """
    stat = procfs.read_stat(target.worker.pid)
    if stat is None or not stat.alive:
        return ""

    if _is_gil_blocked(target.worker) and (text := await _py_spy_stack(target.worker.pid)):
        return text  # a signal could interrupt the blocking call
    # A stopped process, in state T or t, cannot answer a signal. DUMP_READY says that the handlers are installed.
    if stat.state not in ("T", "t") and Flag.DUMP_READY in target.worker.flags:
        text = await _request_dump(target, stat.proc)
        if text:
            return text
    if (report := target.worker.fatal_error) is not None:  # the rank is exiting and has reported its traceback
        return str(report.get("traceback") or "")
    return await _py_spy_stack_or_error(target.worker.pid)


def _is_gil_blocked(worker: WorkerRecord) -> bool:
    """Whether native code holds the rank's GIL, which shows in that the watcher has run before, but not lately."""
    watcher_ran_at = worker.heartbeat.watcher_ran_at if worker.heartbeat is not None else 0.0
    return watcher_ran_at > 0.0 and time.monotonic() - watcher_ran_at >= BLOCKED_S


async def _request_dump(target: DumpTarget, proc: procfs.Proc) -> str:
    """Signal the rank, and return what it appends to its dump file once that has stopped growing."""
    size_before = _size(target.dump_file)
    # The watcher answers DUMP_SIGNAL with all threads' stacks, but needs the GIL for that. faulthandler answers
    # STUCK_SIGNAL without the GIL, with the stack of the interrupted thread alone.
    asks_watcher = not _is_gil_blocked(target.worker)
    if not syscalls.send(proc.pid, DUMP_SIGNAL if asks_watcher else STUCK_SIGNAL, proc.started):
        return ""

    began = grew_at = time.monotonic()
    size = size_before
    while time.monotonic() < began + _dump_timeout_s(target.worker):
        # The rank has begun to write, and has since stopped.
        if size != size_before and time.monotonic() >= grew_at + QUIET_S:
            break
        await asyncio.sleep(QUIET_S / 5)
        if (new_size := _size(target.dump_file)) != size:
            size = new_size
            grew_at = time.monotonic()
        # An exit handler ends the watcher, so it has by then written all that it ever will.
        if asks_watcher and Flag.EXIT_HANDLERS_DONE in target.worker.flags:
            break

    if size == size_before:
        return ""
    with target.dump_file.open("rb") as file:
        file.seek(size_before)
        return file.read().decode("utf-8", "replace")


def _dump_timeout_s(worker: WorkerRecord) -> float:
    return LEAVING_S if worker.fatal_error is not None else ANSWER_S


async def _py_spy_stack(pid: int) -> str:
    """Return an empty string if py-spy is missing or fails."""
    text = await _py_spy_stack_or_error(pid)
    return "" if text.startswith("py-spy:") else text


async def _py_spy_stack_or_error(pid: int) -> str:
    """Return py-spy's dump, or its error after the prefix "py-spy:", or "" if it is not installed."""
    beside_python = Path(sys.executable).parent / "py-spy"
    program = str(beside_python) if beside_python.exists() else shutil.which("py-spy")
    if program is None:
        return ""

    child = await asyncio.create_subprocess_exec(
        program,
        "dump",
        "--nonblocking",
        "--full-filenames",
        "--pid",
        str(pid),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )

    try:
        out, stderr = await child.communicate()
    except asyncio.CancelledError:
        child.kill()
        await child.wait()
        raise
    return out.decode("utf-8", "replace") or f"py-spy: {stderr.decode('utf-8', 'replace')}"


def _facts(target: DumpTarget, now: float) -> dict[str, Any]:
    """Return the rank's entry in node-NODE.json."""
    worker = target.worker
    heartbeat = target.worker.heartbeat
    stat = procfs.read_stat(worker.pid) if worker.pid else None
    fields: dict[str, Any] = {
        "rank": worker.rank,
        "pid": worker.pid,
        "alive": worker.alive,
        "state": stat.state if stat else None,
        "cpu_s": stat.cpu_s if stat else None,
        "wchan": procfs.read_or_empty(procfs.PROC / f"{worker.pid}/wchan").strip() or None,
        "exit_code": worker.exit_code,
        "signal": worker.signal,
        # Without a final report, show the exception that was propagating, although the script might have caught it.
        "last_words": worker.error_report or worker.in_flight_error,
    }

    if heartbeat is not None:
        fields |= {
            "step": heartbeat.step,
            "completed": heartbeat.completed_step,
            "phase": heartbeat.phase_name or heartbeat.phase.label,
            "batch": str(heartbeat.batch) if heartbeat.batch else None,
            "flags": str(heartbeat.flags),
            "age_s": round(now - heartbeat.progress_at, 3) if heartbeat.progress_at else None,
            "roll_call": describe_rank_position(worker, now),
        }
    return {**fields, "collectives": [asdict(record) for record in target.recent_collectives[-MAX_COLLECTIVES:]]}


def describe_rank_position(worker: WorkerRecord, now: float) -> str:
    """Describe a rank's position: `rank 1: step 41, step, in all_reduce #17 for 3.2 s`."""
    heartbeat = worker.heartbeat
    if heartbeat is None:
        return f"rank {worker.rank}: not started"
    where = (
        f"after {heartbeat.coll_op} #{heartbeat.collectives_finished}"
        if heartbeat.collectives_entered
        else "no collective yet"
    )
    if heartbeat.in_collective:
        where = f"in {heartbeat.coll_op} #{heartbeat.collectives_entered} for {now - heartbeat.coll_entered_at:.1f} s"
    return f"rank {worker.rank}: step {heartbeat.step}, {heartbeat.phase_name or heartbeat.phase.label}, {where}"


def group_stacks(stacks: dict[int, str]) -> str:
    """Format each distinct stack once with its ranks, ignoring addresses and process ids."""
    groups: dict[str, list[int]] = {}
    for rank, text in sorted(stacks.items()):
        groups.setdefault(_ADDRESSES.sub("", text), []).append(rank)
    parts = [f"== {format_ranks(ranks)} ==\n{stacks[ranks[0]].rstrip()}\n" for ranks in groups.values()]
    return "\n".join(parts)


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0
