"""The log format of zrun's own processes.

Each line is JSON: {ts, level, program, msg, job, attempt, node, rank, because, why, ...}. `because` is the number of
the journal event that caused the line, and `why` is the reason as text.

The shim and supervisor call this module directly, so it uses only the standard library. The agent and coordinator use
it through structlog.
"""

import atexit
import json
from collections.abc import Mapping, MutableMapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TextIO

from zrun.core.lenient_json import parse_object
from zrun.core.strings.formatting import current_timestamp

_LEADING_KEYS: Final = ("job", "attempt", "node", "rank", "because", "why")
"""These keys precede all other fields, in this order."""


def log_line(program: str, level: str, msg: str, fields: Mapping[str, Any] | None = None) -> str:
    """Format one line, without a newline. Values that JSON cannot represent are converted to text."""
    remaining = dict(fields or {})
    now = current_timestamp()
    line: dict[str, Any] = {"ts": now, "level": level, "program": program, "msg": msg}
    line |= {name: remaining.pop(name) for name in _LEADING_KEYS if name in remaining}
    line |= {name: value for name, value in remaining.items() if name not in line}
    try:
        text = json.dumps(line, ensure_ascii=False, default=str)
        # This only tests that the line can be written as UTF-8.
        text.encode()
    except (ValueError, UnicodeEncodeError):  # lone surrogates or circular references
        text = json.dumps({name: str(value) for name, value in line.items()})
    return text


class BestEffortLogger:
    """A structlog logger that drops lines it cannot write, so that a full disk does not stop the process."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def msg(self, message: str) -> None:
        with suppress(OSError):
            print(message, file=self._stream, flush=True)

    # structlog calls the method that is named after the level.
    log = debug = info = warn = warning = msg
    fatal = failure = err = error = critical = exception = msg


class BackgroundLogger(BestEffortLogger):
    """For an event loop: while the log's storage is stalled, lines wait in a bounded queue, and the caller does not."""

    def __init__(self, stream: TextIO) -> None:
        from zrun.core.host.storage_thread import StorageThread

        super().__init__(stream)
        self._storage = StorageThread()
        atexit.register(self._storage.finish)

    def msg(self, message: str) -> None:
        with suppress(OSError):  # the queue is full
            self._storage.post(partial(BestEffortLogger.msg, self, message))

    def close(self) -> None:
        """Wait for the queued lines, and end the thread."""
        atexit.unregister(self._storage.finish)
        self._storage.finish()
        self._storage.close()

    # The inherited aliases would still refer to the base class's `msg`.
    log = debug = info = warn = warning = msg
    fatal = failure = err = error = critical = exception = msg


class Renderer:
    """The last of structlog's processors, which turns an event's fields into the JSON line."""

    def __init__(self, program: str) -> None:
        self._program = program

    def __call__(self, _log: Any, method: str, fields: MutableMapping[str, Any]) -> str:
        # `method` is the name of the logging call, which is also the level except for these aliases.
        levels = {"exception": "error", "warn": "warning", "fatal": "critical"}
        msg = str(fields.pop("event", ""))
        return log_line(self._program, levels.get(method, method), msg, fields)


def read_tail(path: Path, start: int = 0, most: int = 1 << 16) -> str:
    """Return the end of a text file after byte `start`, at most `most` bytes of it; "" if it cannot be read."""
    try:
        with path.open("rb") as file:
            file.seek(max(start, path.stat().st_size - most))
            return file.read().decode("utf-8", "backslashreplace")
    except OSError:
        return ""


def format_for_display(text: str) -> str:
    """Format a JSON log line for display. Any other line is returned unchanged."""
    line = parse_object(text) if text.startswith("{") else {}
    if "msg" not in line:
        return text

    standard_keys = {"ts", "level", "program", "msg", "why", "exception"}
    fields = {name: value for name, value in line.items() if name not in standard_keys and value}
    details = f" ({', '.join(f'{name} {value}' for name, value in fields.items())})" if fields else ""
    why = f": {line['why']}" if line.get("why") else ""
    trace = f"\n{line['exception']}" if line.get("exception") else ""
    return f"{line.get('level', 'info')}: {line['msg']}{why}{details}{trace}"
