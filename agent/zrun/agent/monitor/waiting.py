"""Recognizes what stalled ranks wait for: a connection, input, a child process, a locked loader worker, or they poll.

Only ranks whose stack was sampled are examined, which are the suspects of a hang. Where /proc hides something, the
rank simply does not count as waiting.
"""

import ast
import platform
import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor.blocked_threads import is_loader_worker, is_locked
from zrun.agent.monitor.sampler import count_sleeps, has_new_child
from zrun.core.diagnosis.user_code import UserCode
from zrun.core.hooks.table import LOADER_WAIT
from zrun.core.host import procfs
from zrun.core.host.procfs import read_or_empty, socket_table, sockets_of
from zrun.core.ipc.heartbeat import Flag
from zrun.wire.report import Wait

WAKE_UPS: Final = 3
WAKE_UP_WINDOW_S: Final = 60.0
"""A thread that wakes up WAKE_UPS times within this time is polling. Slower loops are recognized by their source."""
_NCCL_RAS_PORT: Final = 28028
"""The port of NCCL's own diagnostic service."""
_LISTEN: Final = "0A"
"""The state of a listening socket in /proc/net/tcp."""
_UNIX_LISTENS: Final = "00010000"
"""The flags of a listening socket in /proc/net/unix."""
_READ_STDIN: Final = {"x86_64": "0 0x0 ", "aarch64": "63 0x0 ", "ppc64le": "3 0x0 "}.get(platform.machine(), "?")
"""The start of /proc/PID/syscall during read(0, ...)."""
_ASKS_FOR_INPUT: Final = re.compile(r"(?<![\w.])input\(|\bsys\.stdin\b|\bgetpass\(")
_JOINS_GROUP: Final = re.compile(r"\b(?:init_process_group|_new_process_group_helper)\b")
_LONGEST_SOURCE: Final = 1 << 20

# Columns of /proc/net/tcp and /proc/net/unix
_TCP_LOCAL: Final = 1
_TCP_REMOTE: Final = 2
_TCP_STATE: Final = 3
_TCP_INODE: Final = 9
_UNIX_FLAGS: Final = 3
_UNIX_INODE: Final = 6


@dataclass(slots=True)
class _Stall:
    """What is known about one stall of one rank."""

    progress: object
    """The rank's counters of progress. Once they change, this stall is over."""
    stack: str = ""
    reason: Wait | None = None
    """The reason that the latest stack has shown, if any."""
    children: set[int] = field(default_factory=set)
    """The pids of the rank and its descendants at the latest look. Empty before the first."""
    sleep_counts: dict[int, int] = field(default_factory=dict)
    """How often each process has gone to sleep so far, by pid."""
    woke_at: list[float] = field(default_factory=list)
    """The times of the latest wake-ups, at most WAKE_UPS of them."""


class Waiting:
    """Examines the local ranks of one attempt. Times are monotonic.

    `examine` looks for a reason in each new stack, in the source line that it names, and in the rank's sockets. If it
    finds none, `reason` can still recognize polling by how often the rank wakes up.
    """

    def __init__(self) -> None:
        self._stalls: dict[int, _Stall] = {}

    def examine(self, rank: int, pid: int, progress: object, stack: str, bound: Collection[int]) -> None:
        """Look for a reason to wait in a new stack sample. `bound` has the inodes of the sockets bound from Python."""
        stall = self._stalls.get(rank)
        if stall is None or stall.progress != progress:
            stall = self._stalls[rank] = _Stall(progress)
        stall.stack = stack

        source, line = _user_source(stack)
        line_text = "".join(source.split("\n")[line - 1 : line])  # empty if the source or the line is unknown
        # gRPC binds its socket in native code, so `listens` might take that socket for torch's.
        runs_grpc_server = "grpc/_server.py" in stack
        if joins_group(stack):
            stall.reason = Wait.JOINS
        elif runs_grpc_server or listens([pid, *procfs.descendants(pid)], bound):
            stall.reason = Wait.LISTENS
        elif reads_stdin(pid) or _ASKS_FOR_INPUT.search(line_text):
            stall.reason = Wait.READS_STDIN
        else:
            stall.reason = Wait.POLLS if sleeps_in_polling_loop(source, line) else None

    def examine_children(self, worker: WorkerRecord, stalled_at: float, rank_pids: Collection[int]) -> None:
        """Look for a reason among the rank's child processes, after `examine`."""
        stall = self._stalls[worker.rank]
        children = procfs.descendants(worker.pid, rank_pids)
        # The flag misses a read by a prefetching thread, so also look for the method in which a DataLoader waits.
        if Flag.IN_LOADER in worker.flags or LOADER_WAIT in stall.stack:
            if any(is_loader_worker(child) and is_locked(child) for child in children):
                stall.reason = Wait.LOCKED
        # A tracker may run nvidia-smi now and then, so a child counts only if the previous look has seen it too.
        elif has_new_child([child for child in children if child in (stall.children or children)], stalled_at):
            stall.reason = stall.reason or Wait.CHILD
        stall.children = {worker.pid, *children}

    def reason(self, rank: int, pid: int, progress: object, now: float, *, disturbed: bool) -> Wait | None:
        """Count the rank's wake-ups since the previous call, and return what it waits for, or None.

        `disturbed` says that the agent itself may have woken the rank meanwhile, so those wake-ups do not count.
        """
        stall = self._stalls.get(rank)
        if stall is None or stall.progress != progress:
            return None

        before = stall.sleep_counts
        stall.sleep_counts = {poller: count_sleeps(poller) for poller in _pollers(pid, stall.stack)}
        wake_ups = 0
        if not disturbed:
            # A process that has gone to sleep again must have woken up. One that is seen for the first time adds 0.
            wake_ups = sum(count - before.get(poller, count) for poller, count in stall.sleep_counts.items())

        recent = [at for at in stall.woke_at if now - at < WAKE_UP_WINDOW_S]
        recent += [now] * min(wake_ups, WAKE_UPS)
        stall.woke_at = recent[-WAKE_UPS:]
        is_polling = len(stall.woke_at) == WAKE_UPS
        return stall.reason or (Wait.POLLS if is_polling else None)


def joins_group(stack: str) -> bool:
    """Whether the rank is creating a process group."""
    return _JOINS_GROUP.search(stack) is not None


def listens(family: Iterable[int], bound: Collection[int]) -> bool:
    """Whether one of the `family`, the pids of a rank and its descendants, serves connections for the script.

    A listening socket counts if Python code has bound it, so that its inode is in `bound`. One that native code has
    bound counts too if it is a TCP socket, unless it may be torch's own.
    """
    open_inodes = {inode for pid in family for inode in sockets_of(pid)}
    for row in socket_table("unix"):
        if row[_UNIX_FLAGS] == _UNIX_LISTENS:
            inode = int(row[_UNIX_INODE])
            if inode in open_inodes and inode in bound:
                return True

    rows = [row for name in ("tcp", "tcp6") for row in socket_table(name) if int(row[_TCP_INODE]) in open_inodes]
    # torch's store listens on a port to which these same processes are connected.
    torch_ports = {_NCCL_RAS_PORT, *(_port(row[_TCP_REMOTE]) for row in rows)}
    # gloo and NCCL listen on ports that the kernel chooses, from this range.
    low, high = map(int, (read_or_empty(procfs.PROC / "sys/net/ipv4/ip_local_port_range") or "32768 60999").split())
    for row in rows:
        if row[_TCP_STATE] == _LISTEN:
            port = _port(row[_TCP_LOCAL])
            may_be_torchs = low <= port <= high or port in torch_ports
            if int(row[_TCP_INODE]) in bound or not may_be_torchs:
                return True
    return False


def reads_stdin(pid: int) -> bool:
    """Whether a thread is blocked in a read of descriptor 0."""
    tasks = procfs.list_or_empty(procfs.PROC / f"{pid}/task")
    return any(read_or_empty(task / "syscall").startswith(_READ_STDIN) for task in tasks)


def sleeps_in_polling_loop(source: str, line: int) -> bool:
    """Whether the line sleeps in a loop that checks a condition, and not just somewhere in a training loop.

    These forms count:

        if not ready(): sleep(5); continue     a `continue` follows the sleep
        while not ready(): sleep(5)            directly in a loop with a condition, a `break` or a `return`
        except OSError: sleep(5)               in an `except` or `else` within a `while` loop
    """
    try:
        tree = ast.parse(source)
    except (SyntaxError, ValueError, RecursionError):
        return False

    def is_sleep_at_line(statement: ast.stmt) -> bool:
        has_line = statement.lineno <= line <= (statement.end_lineno or 0)
        call = statement.value if has_line and isinstance(statement, ast.Expr) else None
        return isinstance(call, ast.Call) and ast.unparse(call.func).endswith("sleep")

    for node in ast.walk(tree):
        for block in _blocks(node):
            for index, statement in enumerate(block):
                if not is_sleep_at_line(statement):
                    continue
                if any(isinstance(later, ast.Continue) for later in block[index:]):
                    return True
                if isinstance(node, ast.While | ast.For):
                    return _ends_on_condition(node)
                # A sleep after an error or a failed check is a retry, if a while loop surrounds it.
                if isinstance(node, ast.ExceptHandler) or (isinstance(node, ast.If) and block is node.orelse):
                    return any(isinstance(loop, ast.While) and node in ast.walk(loop) for loop in ast.walk(tree))
    return False


def _blocks(node: ast.AST) -> Iterator[list[ast.stmt]]:
    """Yield the lists of statements directly inside the node: its body and its `else`."""
    yield from (block for name in ("body", "orelse") if isinstance(block := getattr(node, name, None), list))


def _ends_on_condition(loop: ast.While | ast.For) -> bool:
    has_condition = isinstance(loop, ast.While) and not isinstance(loop.test, ast.Constant)
    return has_condition or any(isinstance(node, ast.Break | ast.Return) for node in ast.walk(loop))


def _user_source(stack: str) -> tuple[str, int]:
    """Return the source file and line number of the main thread's innermost frame in user code."""
    file, line = UserCode().in_stack(stack) or ("", 0)
    return (read_or_empty(Path(file))[:_LONGEST_SOURCE] if file.endswith(".py") else ""), line


def _pollers(pid: int, stack: str) -> list[int]:
    """Return the pids whose wake-ups count as polling.

    A rank that waits for a DataLoader, in `_try_get_data`, wakes up regularly even in a real hang, and so do idle
    workers. In that case only the descendants that are in a call of sleep count, as when a dataset waits for a file.
    """
    if LOADER_WAIT not in stack:
        return [pid]
    return [child for child in procfs.descendants(pid) if "nanosleep" in read_or_empty(procfs.PROC / f"{child}/wchan")]


def _port(address: str) -> int:
    return int(address.rpartition(":")[2], 16)
