"""Classifies the error messages of accelerator runtimes and NCCL, which offer no structured form.

*nccl2* is torch's newer NCCL backend, whose messages differ from those of the older one.
"""

import re
from collections.abc import Sequence
from typing import Final

from zrun.core.diagnosis.error_codes import ErrorCode

_RUNTIME: Final = r"\b(?:CUDA|HIP|XPU|MPS backend)"
_PATTERNS: Final = {
    ErrorCode.DEVICE_HARDWARE: r"uncorrectable (?:ECC|NVLink) error|GPU is lost|fallen off the bus",
    ErrorCode.DEVICE_PEER_ACCESS: r"invalid access of peer GPU memory",
    ErrorCode.LOCKED_MEMORY: r"\bibv_(?:reg_\w+|create_[cq][qp]) failed.{0,40}cannot allocate memory",
    # A failed InfiniBand call counts, unless a connection has timed out or was refused: that may be the peer's fault.
    ErrorCode.NETWORK_ADAPTER: r"\bibv_\w+ failed(?!.{0,40}connection)|no socket interface found",
    ErrorCode.PINNED_MEMORY: r"Failed to CUDA host alloc",
    ErrorCode.DEVICE_OOM: (
        rf"{_RUNTIME}\b.{{0,24}}out of memory|\b(?:CU|HIP)[A-Z]+_(?:STATUS_)?ALLOC_FAILED|Failed to CUDA [cm]alloc"
    ),
    ErrorCode.DEVICE_ERROR: (
        rf"{_RUNTIME}(?: driver)? (?:error:|failure)|Triton Error \[|\b(?:CU|HIP)[A-Z]+_STATUS_|device-side assert"
    ),
}
"""The first match wins."""
DEVICE_CODES: Final = frozenset(_PATTERNS)
_UNCAUGHT: Final = re.compile(r"what\(\): +(\S.*?)(?=\nException raised from |\nframe #|\Z)", re.DOTALL)
_LAST_ERROR: Final = re.compile(r"^Last error:[ \n](.+)", re.MULTILINE)
_LOGGED_ERROR: Final = re.compile(
    r"Collective WorkNCCL\(.{0,400}?\) raised the following async exception: |nccl hit async error on rank \d+: "
)
"""How the watchdogs of torch's NCCL backends log an asynchronous error: the one up to torch 2.14, and nccl2."""
_NCCL2_ABORT: Final = re.compile(r"Aborting process on rank \d+ due to (.+)")
_NCCL2_DEVICE_ERROR: Final = re.compile(r"CUDA error during [\w ]+: (.+)")
NCCL2_ABORTED: Final = "NCCL's watchdog aborted the process: "


def device_error_code(message: str) -> ErrorCode | None:
    """Return the code for the message, or None if it is not about an accelerator or its network adapter."""
    return next((code for code, pattern in _PATTERNS.items() if re.search(pattern, message, re.IGNORECASE)), None)


def uncaught_message(output: Sequence[str]) -> str:
    """Return the reason for an abort in a process's output: an uncaught C++ exception's message, or nccl2's log."""
    text = "\n".join(output)
    if exception := _UNCAUGHT.search(text):
        return exception[1]
    if abort := _NCCL2_ABORT.search(text):
        reason = _NCCL2_DEVICE_ERROR.search(text) or abort
        return NCCL2_ABORTED + reason[1]
    return ""


def logged_nccl_error(output: str) -> str:
    """Return the output from the message of its first asynchronous NCCL error on, or ""."""
    if " async e" not in output:  # a cheap test first, because all output passes here
        return ""
    match = _LOGGED_ERROR.search(output)
    return output[match.end() :] if match else ""


def summarize(message: str) -> str:
    """Return the first line, plus the "Last error" line in which NCCL gives the actual cause."""
    first = message.partition("\n")[0]
    cause = _LAST_ERROR.search(message)
    return f"{first}; last error: {cause[1]}" if cause else first
