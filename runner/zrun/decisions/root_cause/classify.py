"""Classifies one rank's failure by how likely it is to be the root cause.

When one rank dies, its peers fail with errors that only report a lost peer. The patterns here recognize those secondary
failures. A replay of the journal runs them again, and must reach the same verdicts. So do not change them: classify new
messages in core/diagnosis/device_errors.py.
"""

import re
from collections.abc import Callable
from enum import IntEnum
from functools import cached_property
from typing import Final

from zrun.core.diagnosis.device_errors import DEVICE_CODES, NCCL2_ABORTED
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.decisions.root_cause.excerpt import raised_by_user_code


class Weight(IntEnum):
    """Root cause priority. A failure with a lower value explains those with higher values."""

    CAUSE = 0
    EARLY = 1
    """An early exit with code 0. It explains lost-peer errors, but not another rank's own failure."""
    WEAK = 2
    """Usually a consequence, so it is chosen only if there is no better cause."""
    ECHO = 3
    """A secondary failure, which only reports a lost or absent peer."""
    OURS = 4
    """zrun ended this rank."""


class _AnyOf:
    """Patterns that are compiled at their first use. Compiling them all would delay every job's start."""

    def __init__(self, *patterns: str) -> None:
        self._patterns = patterns

    @cached_property
    def search(self) -> Callable[[str], re.Match[str] | None]:
        return re.compile("|".join(self._patterns), re.IGNORECASE).search


_TIMEOUT: Final = _AnyOf(
    r"application timeout caused pair closure",
    r"timed out waiting \d+ ?ms for (recv|send)",
    r"watchdog caught collective operation timeout",
    r"timed out (after|waiting)[^\n]{0,80}(client|rank|collective|barrier|store)",
    r"ranks? .{0,40}failed to (pass|reach) monitored ?barrier",
    r"monitored ?barrier.{0,40}timed? ?out",
    r"wait timeout after \d+ ?ms",
    f"{NCCL2_ABORTED}timeout",
)
"""Timeouts while waiting for a peer, which may still be alive."""
_PEER_LOST: Final = _AnyOf(
    r"connection closed by (remote )?peer",
    r"connection reset by (remote )?peer",
    r"connection refused",
    r"broken pipe",
    r"connection aborted",
    r"transport endpoint is not connected",
    r"connectfullmesh",
    r"gloo.{0,80}(ioexception|tcp/pair)",
    r"remote process (has )?exited",
    r"nccl communicator was aborted",
    r"nccl(remote|system)error|socket operation .{0,40}failed|ncclinternalerror.{0,200}(socket|peer)",
    r"failed to recv, got 0 bytes|recvvalue failed|sendbytes failed|failed to recv",
    r"tcpstore.{0,120}(failed|closed|reset)",
    r"the client socket has (failed|timed out)",
    r"processgroup.{0,80}(aborted|shut ?down)",
    r"no backend type associated|default process group has not been initialized",
    r"destroy_process_group",
)
_TORCH_ERROR_TYPES: Final = {
    "RuntimeError",
    "DistError",
    "DistBackendError",
    "DistNetworkError",
    "DistStoreError",
    "DistQueueEmptyError",
    "AcceleratorError",
}
"""The exception types of gloo, NCCL and the store."""
_CONNECTION_ERROR_TYPES: Final = {
    "ConnectionError",
    "ConnectionResetError",
    "ConnectionRefusedError",
    "ConnectionAbortedError",
    "BrokenPipeError",
    "EOFError",
    "TimeoutError",
}
"""Raised for a lost peer, but also by a script that talks to a server of its own."""
_LOADER_ENDED: Final = _AnyOf(r"dataloader worker .{0,60}killed by signal: (terminated|hangup|interrupt)")
"""A loader's worker has got a signal that asks it to end, rather than crashing by itself."""
_NATIVE_ABORT: Final = _AnyOf(
    r"terminate called", r"fatal python error: aborted", r"processgroupnccl.{0,80}taking the entire process down"
)
"""The output of an abort in native code, as after an uncaught C++ exception."""
_OOM: Final = _AnyOf(
    r"out of memory",
    r"can(')?t allocate memory|cannot allocate memory",
    r"std::bad_alloc",
    r"hip out of memory",
    r"unable to allocate \d[\d.]* ?[kmgt]i?b",
)
_DISK_FULL: Final = _AnyOf(
    r"no space left",
    r"disk (is )?full",
    r"\benospc\b",
    r"disk quota",
    r"\bedquot\b",
    r"\[errno (28|122|27)\]|file too large",
)
_DISGUISED_DISK_FULL: Final = _AnyOf(
    r"unexpected pos \d+ vs \d+", r"pytorchstreamwriter failed writing", r"basic_ios::clear: iostream error"
)
"""How torch's file writer reports a full disk, without saying so."""
_WRITES: Final = _AnyOf(
    r"inline_container|streamwriter|\bwrit(e|ing)\b|\bflush|\bdump(s|ing)?\b",
    r"^(OSError|IOError)\b|sqlite3\.",
    r"checkpoint|\bsav(e|ing)\b",
)
"""Signs that an error came from a write."""
_OUTSIDE_SIGNALS: Final = {"SIGTERM", "SIGHUP", "SIGINT", "SIGPIPE", "SIGQUIT"}
"""Signals that usually come from another process or a closed pipe, and so show no fault of the rank."""


def short_type(failure: Failure) -> str:
    """`torch.distributed.DistBackendError` -> `DistBackendError`; "" without an exception."""
    return (failure.exception or "").rpartition(".")[2]


def text_of(failure: Failure) -> str:
    """Return the message of the rank's native abort or exception, or else its last lines of output."""
    if failure.abort_message:
        return failure.abort_message
    if failure.exception or failure.message:
        return failure.message or ""
    return "\n".join(failure.last_lines[-8:])


def is_out_of_memory(failure: Failure) -> bool:
    if failure.code in DEVICE_CODES:
        return failure.code in {ErrorCode.DEVICE_OOM, ErrorCode.PINNED_MEMORY}
    if failure.kind is FailureKind.OOM or short_type(failure) in {"MemoryError", "OutOfMemoryError"}:
        return True
    return bool(failure.kind is not FailureKind.ENDED_BY_US and failure.exception and _OOM.search(text_of(failure)))


def is_disk_full(failure: Failure) -> bool:
    """Return whether a full disk caused the failure, including the obscure errors of torch's file writer."""
    if failure.code == ErrorCode.DISK_FULL:
        return True
    # `full_disks` lists the places that were found full when the rank failed.
    if failure.code == ErrorCode.WRITE_FAILED:
        # This error has no errno. If a test write has found room, the rank has reported an outage instead.
        return bool(failure.full_disks) and not failure.outage
    if failure.kind is FailureKind.SIGNALED and failure.signal == "SIGBUS":
        return bool(failure.full_disks)  # a mapped file that cannot grow
    if failure.kind not in {FailureKind.RAISED, FailureKind.EXITED, FailureKind.LAUNCH}:
        return False  # a rank that has hung or was killed may merely have printed such words

    text = text_of(failure)
    return bool(_DISK_FULL.search(text) or _DISGUISED_DISK_FULL.search(text) or _write_failed_on_full_disk(failure))


def _write_failed_on_full_disk(failure: Failure) -> bool:
    """Return whether a write failed while a disk was full, even if the error does not mention it."""
    if not failure.full_disks:
        return False
    return failure.phase == "save" or bool(_WRITES.search(f"{failure.exception}: {text_of(failure)}"))


def mentions_disk_full(text: str) -> bool:
    return bool(_DISK_FULL.search(text))


def find_disk_full_line(failure: Failure) -> str:
    """Return the line that explicitly reports a full disk, or ""."""
    return next((line.strip() for line in text_of(failure).splitlines() if _DISK_FULL.search(line)), "")


def is_own_error(failure: Failure) -> bool:
    """Return whether zrun's code has raised by mistake, and not for a lack of memory or space, an outage or a peer."""
    if failure.own_error is None or failure.kind is not FailureKind.RAISED or failure.outage:
        return False
    if is_out_of_memory(failure) or is_disk_full(failure):
        return False
    return root_cause_weight(failure) is Weight.CAUSE


def lost_loader_worker(failure: Failure) -> bool:
    """Return whether the rank lost the connection to its own DataLoader worker, not to a peer."""
    in_loader = "torch/utils/data/dataloader.py" in (failure.traceback or "")
    return short_type(failure) in _CONNECTION_ERROR_TYPES and in_loader and not failure.outage


def is_collective_timeout(failure: Failure) -> bool:
    """Return whether the rank timed out waiting for peers, which indicates a hang instead of a crash."""
    return _matches_network_error(failure, _TIMEOUT)


def root_cause_weight(failure: Failure) -> Weight:
    """Return how likely this failure is to be the root cause: by its kind, its error code, and then its text."""
    match failure.kind:
        case FailureKind.ENDED_BY_US:
            return Weight.OURS
        case FailureKind.EARLY:
            return Weight.EARLY
        case FailureKind.OOM | FailureKind.SETUP | FailureKind.LAUNCH | FailureKind.HUNG | FailureKind.NODE:
            return Weight.CAUSE
        case FailureKind.PREEMPTED:
            return Weight.CAUSE
        case _ if failure.code == ErrorCode.STORE_LOST:
            return Weight.ECHO  # the process group's store has ended with the process that hosted it
        case _ if failure.code in DEVICE_CODES:
            # An access to another GPU also fails if that GPU's rank has died.
            return Weight.WEAK if failure.code == ErrorCode.DEVICE_PEER_ACCESS else Weight.CAUSE
        case FailureKind.SIGNALED:
            return _weigh_signal(failure)
        case FailureKind.RAISED | FailureKind.EXITED:
            return _weigh_message(failure)


def _weigh_signal(failure: Failure) -> Weight:
    text = text_of(failure)
    if failure.exception:  # an exception in flight is more informative than the signal
        return _weigh_message(failure)
    if failure.abort_message:
        is_about_peer = _PEER_LOST.search(text) or _TIMEOUT.search(text)
        # "enforce fail" is a failed assertion of gloo in this rank, even if its text also matches a lost peer.
        return Weight.ECHO if is_about_peer and "enforce fail" not in text else Weight.CAUSE

    # Native code often aborts over a lost peer. If the output does not name that reason, it is only likely.
    if failure.signal == "SIGABRT" and (_NATIVE_ABORT.search(text) or _PEER_LOST.search(text)):
        return Weight.ECHO if _PEER_LOST.search(text) or _TIMEOUT.search(text) else Weight.WEAK
    return Weight.WEAK if failure.signal in _OUTSIDE_SIGNALS else Weight.CAUSE


def _weigh_message(failure: Failure) -> Weight:
    text = text_of(failure)
    if is_out_of_memory(failure) or (failure.exception and _DISK_FULL.search(text)):
        return Weight.ECHO if _names_other_ranks(failure) else Weight.CAUSE
    if _matches_network_error(failure, _TIMEOUT) or _matches_network_error(failure, _PEER_LOST):
        # The same words may be about a data server (`outage`) or come from the script's own `raise`, not from a peer.
        if failure.outage or raised_by_user_code(failure.traceback, failure.where):
            return Weight.WEAK
        return Weight.ECHO

    # Another rank has failed in a checkpoint, or something outside has told this rank's processes to end.
    if _names_other_ranks(failure) or _LOADER_ENDED.search(text):
        return Weight.ECHO
    # Ctrl-C comes from outside, and another rank's error may name the full disk in plain words.
    if short_type(failure) == "KeyboardInterrupt" or _DISGUISED_DISK_FULL.search(text):
        return Weight.WEAK
    # An error such as BrokenPipeError may mean a lost peer. A lost loader worker, however, is this rank's own fault.
    if short_type(failure) in _CONNECTION_ERROR_TYPES and not lost_loader_worker(failure):
        return Weight.WEAK
    return Weight.CAUSE


def _matches_network_error(failure: Failure, pattern: _AnyOf) -> bool:
    """Match a network error pattern, but only in torch's exceptions or in output of unknown origin."""
    text = text_of(failure)
    if "DataLoader worker" in text or lost_loader_worker(failure):
        return False  # the other end is the rank's own worker, and no peer
    through_torch = "torch/distributed" in (failure.traceback or "") or failure.collective is not None
    if failure.exception and short_type(failure) not in _TORCH_ERROR_TYPES and not through_torch:
        return False  # such as an HTTP client's "connection refused"
    return bool(pattern.search(text))


def _names_other_ranks(failure: Failure) -> bool:
    """Return whether a checkpoint error, which every rank raises, names only other ranks as its cause."""
    return bool(failure.failed_ranks) and failure.rank not in failure.failed_ranks
