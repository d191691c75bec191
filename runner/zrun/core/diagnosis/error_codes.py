"""Stable identifiers for the causes of failures. Decisions use these, never the wording of zrun's messages."""

from typing import Final

from zrun.core.compat import StrEnum


class ErrorCode(StrEnum):
    """The values are stored in journals and shown in JSON output. docs/reference/error-codes.md describes each one."""

    BAD_LOSS = "bad-loss"
    RESUME_RISK = "resume-risk"
    OPTION_REFUSED = "resume-option-refused"
    OPTION_EXHAUSTED = "resume-option-exhausted"
    CLASS_REFUSED = "checkpoint-class-refused"
    LOOP_REFUSED = "loop-resume-refused"
    SET_UP_RETRIED = "set-up-retried"
    STALE_READ = "stale-read"
    COMMAND_FAILED = "command-failed"
    LAUNCHER_PER_RANK = "launcher-per-rank"
    DISK_FULL = "disk-full"
    WRITE_FAILED = "write-failed"
    SAVE_CUT_OFF = "save-cut-off"
    SHIM_DIED = "keeper-died"
    STORE_LOST = "store-lost"

    CHECKPOINT_ERROR = "checkpoint-error"
    CHECKPOINT_MISMATCH = "checkpoint-mismatch"
    CHECKPOINT_UNUSABLE = "checkpoint-unusable"
    UNSUPPORTED_ENGINE = "unsupported-engine"

    DEVICE_ERROR = "device-error"
    DEVICE_HARDWARE = "device-hardware"
    DEVICE_PEER_ACCESS = "device-peer-access"
    DEVICE_OOM = "device-oom"
    PINNED_MEMORY = "pinned-memory"
    LOCKED_MEMORY = "locked-memory"
    NETWORK_ADAPTER = "network-adapter"
    NATIVE_ABORT = "native-abort"


NOT_RESTORABLE: Final = frozenset({ErrorCode.CHECKPOINT_MISMATCH, ErrorCode.CHECKPOINT_UNUSABLE})
"""Another attempt would find the same checkpoints and fail again."""

# Protocol 4 marks two kinds of entries in an agent's report by these phrases. They cannot be reworded.
UNKILLABLE_MARKER: Final = "cannot be killed"
LINGERING_MARKER: Final = "did not exit within"
SLOW_EXIT_MARKER: Final = "the script has finished, but its exit"
