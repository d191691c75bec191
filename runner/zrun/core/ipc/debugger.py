"""The channel between a rank's debugger prompt and a terminal: two files of JSON lines in the run directory.

Files reach every node without a listening port, and only the job's owner can open them.

The rank writes `{"text": output}`, `{"request": id}` when it waits for a line (an empty id once it has one), and
`{"left": true}` when the script continues. A terminal writes `{"reply": id, "line": input}`, where an empty line means
the end of input, and `{}` to show that it is still attached.
"""

import json
import os
from pathlib import Path
from typing import Any, Final

from zrun.core.host.private_files import make_folder, open_append
from zrun.core.ipc.events import RankEventReader

DEBUGGER_PHASE: Final = "debugger"
"""The custom phase of a rank at a prompt. It pauses hang detection for the whole job."""
KEEPALIVE_S: Final = 30.0
UNATTENDED_S: Final = 600.0
"""A prompt without a terminal reads the end of input after this long, so a forgotten breakpoint frees the nodes."""


class DebugChannel:
    """One end of the channel. Each access reopens its file, which keeps NFS clients coherent. Raises OSError."""

    def __init__(self, run_dir: Path, attempt: int, rank: int, *, terminal: bool) -> None:
        stem = run_dir / "debug" / f"attempt-{attempt}-rank-{rank}"
        output = stem.with_suffix(".out")
        commands = stem.with_suffix(".in")
        self._outgoing = commands if terminal else output
        self.receive = RankEventReader(output if terminal else commands).read
        make_folder(stem.parent)
        for path in (output, commands):  # NFS would cache that a file is missing
            os.close(open_append(path))

    def send(self, **message: Any) -> None:
        with os.fdopen(open_append(self._outgoing), "ab") as file:
            file.write(json.dumps(message).encode() + b"\n")
