"""Detects crash loops of zrun's own processes and finds the cause in their logs."""

import re
import signal
from pathlib import Path
from typing import Final

from zrun.core.errors import Exit
from zrun.formats.logs.process_log import format_for_display, read_tail

LIMIT: Final = 20
"""After this many crashes in a row, a process is not restarted again."""
STABLE_S: Final = 60.0
"""A process that ran this long has recovered. On NFS, its imports alone can take tens of seconds."""
GAVE_UP: Final = 70
"""Exit code of a wrapper (`agent --respawn`, the ssh launcher) whose agents reached the limit."""
_EXCEPTION: Final = re.compile(r"[\w.]*(Error|Exception)\b")
_SSH_FAILED: Final = 255
_EXTERNAL: Final = frozenset(
    {None, Exit.DONE, Exit.UNREACHABLE, Exit.NOT_ALLOWED, Exit.PREEMPTED, _SSH_FAILED, -signal.SIGKILL, -signal.SIGTERM}
)


def is_early_crash(code: int | None, lived_s: float) -> bool:
    """Whether the process failed by itself soon after its start, as opposed to being killed, dismissed or cut off."""
    return code not in _EXTERNAL and lived_s < STABLE_S


def last_message(log: Path) -> str:
    """The exception at the end of a log, or else its last line; empty if there is none."""
    lines = "\n".join(map(format_for_display, read_tail(log).splitlines())).splitlines()
    newest_first = [line[:500] for line in reversed(lines) if line[:1].strip()][:3]  # frames and hints are indented
    return next(filter(_EXCEPTION.match, newest_first), newest_first[0] if newest_first else "")
