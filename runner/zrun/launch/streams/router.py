"""Turns frames of rank output into writes to the command's own streams and to torchrun's log files.

A rank writes invisible *markers* into its output, by which the logs know each line's step. A frame may end in the
middle of one, so such an end is held back until the next frame.

A *frame* is a chunk of bytes from one Source, which is one stream of one rank in one attempt. The console process calls
`route` for each. The Layout has torchrun's logging options, by which a stream *passes through* unchanged, goes to a
file, or is *teed*: written to a file, and to the console with a prefix on each line.
"""

import codecs
import errno
import io
import os
import select
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from zrun.core.ipc.console import STDERR, Source
from zrun.core.strings.commands import quote_command
from zrun.formats.logs.markers import partial_marker_length, split_at_messages, strip_markers
from zrun.launch.streams.layout import NAMES, Layout

_READER_GONE: Final = {errno.EPIPE, errno.EBADF}
_LONGEST_LINE: Final = 64 << 20
"""A teed line is written unfinished once it is this long, so that output without newlines cannot fill the memory."""


def _line_decoder() -> io.IncrementalNewlineDecoder:
    """torchrun reads a teed file as text, which also ends a line at a carriage return."""
    return io.IncrementalNewlineDecoder(codecs.getincrementaldecoder("utf-8")("replace"), translate=True)


@dataclass(slots=True)
class _Pending:
    """The bytes that may start a step marker, and the unfinished line of a teed stream."""

    marker: bytes = b""
    line: str = ""
    decoder: io.IncrementalNewlineDecoder = field(default_factory=_line_decoder)


class Router:
    """Removes the step markers from each stream and writes the rest where the layout says.

    Writes block for as long as the destination does, and never raise. A reader that has gone, or a closed terminal,
    is the user's choice. Any other error is reported once and sets `has_lost_output`, and later writes are tried again.
    """

    def __init__(self, layout: Layout, *, merged: bool) -> None:
        self.job = ""
        """The job's id for messages, once the command has named it."""
        self._layout = layout
        self._merged = merged  # whether our stdout and stderr are the same file or terminal
        self._terminals = {stream for stream in NAMES if os.isatty(stream)}
        self._pending: dict[Source, _Pending] = {}
        self._files: dict[str, int] = {}
        """The descriptors of the open log files, by path."""
        self._attempt = 0
        self._mid_line = False
        """Whether the last write that appears on stderr has left its line unfinished."""
        self._failed_targets: set[int | str] = set()

    @property
    def has_lost_output(self) -> bool:
        return bool(self._failed_targets)

    def route(self, source: Source, data: bytes) -> None:
        """Handle one frame. A frame without data flushes what is held back of its stream."""
        if source.attempt != self._attempt:
            self.close()
            self._attempt = source.attempt

        pending = self._pending.setdefault(source, _Pending())
        joined = pending.marker + data
        end = len(joined) - (partial_marker_length(joined) if data else 0)
        pending.marker = joined[end:]

        # A message that zrun prints inside a rank must begin on a new line, even after an unfinished one.
        output, *messages = split_at_messages(joined[:end])
        text, _markers = strip_markers(output)
        self._emit(source, text, final=not data)
        for message in messages:
            self._end_line(source)
            text, _markers = strip_markers(message)
            self._emit(source, text, final=False)

    def flush_partial_markers(self) -> None:
        """Call when no output has come for a moment: what looked like the start of a marker was none."""
        for source, pending in self._pending.items():
            if pending.marker:
                data = pending.marker
                pending.marker = b""
                self._emit(source, data, final=False)

    def say(self, text: bytes) -> None:
        """Write a message of zrun to stderr, on a line of its own."""
        self._write(STDERR, (b"\n" if self._mid_line else b"") + text + b"\n")

    def close(self) -> None:
        """Flush all streams and close the log files. The router can then serve the next attempt."""
        for source in self._pending:
            self.route(source, b"")
        for descriptor in self._files.values():
            os.close(descriptor)
        self._pending = {}
        self._files = {}

    def _end_line(self, source: Source) -> None:
        """End the line that the script has left unfinished, as a progress bar does."""
        if self._layout.passes_through(source.local_rank, source.stream):
            # `_mid_line` is about stderr. It applies to stdout too if both are merged, as by `2>&1`.
            shares_line = source.stream == STDERR or self._merged
            self._write(source.stream, b"\n" if self._mid_line and shares_line else b"")
        elif self._pending[source].line:
            self._emit(source, b"\n", final=False)

    def _emit(self, source: Source, data: bytes, *, final: bool) -> None:
        """Write marker-free output to its destinations. With `final`, a teed stream's unfinished line goes out too."""
        if (file := self._layout.file_of(source)) is not None:
            self._write(file, data)
        if self._layout.passes_through(source.local_rank, source.stream):
            self._write(source.stream, data)
        elif self._layout.is_teed(source):
            self._tee(source, data, final=final)

    def _tee(self, source: Source, data: bytes, *, final: bool) -> None:
        pending = self._pending[source]
        prefix = self._layout.prefix_of(source)
        *complete_lines, pending.line = (pending.line + pending.decoder.decode(data, final)).split("\n")
        lines = [f"{line}\n" for line in complete_lines]
        if pending.line and (final or len(pending.line) > _LONGEST_LINE):
            lines = [*lines, pending.line]
            pending.line = ""

        self._write(source.stream, _encode(prefix, lines))
        # torchrun's filters copy the lines that contain one of these texts to a further file.
        if filter_texts := self._layout.filters.get(NAMES[source.stream]):
            matching = [line for line in lines if any(text in line for text in filter_texts)]
            self._write(self._layout.filtered_file_of(source), _encode(prefix, matching))

    def _write(self, target: int | str, data: bytes) -> None:
        """Write to one of our own streams, given by its descriptor, or to a log file, given by its path."""
        if data and (target == STDERR or (self._merged and target in NAMES)):
            self._mid_line = not data.endswith(b"\n")
        try:
            _write_all(target if isinstance(target, int) else self._open(target), data)
        except OSError as error:
            is_users_choice = error.errno in _READER_GONE or target in self._terminals
            if not is_users_choice and target not in self._failed_targets:
                self._failed_targets.add(target)
                name = NAMES[target] if isinstance(target, int) else target
                remedy = f"see {quote_command('logs', self.job)}"
                self.say(os.fsencode(f"zrun: output is lost: cannot write {name}: {error.strerror}; {remedy}"))

    def _open(self, path: str) -> int:
        if path not in self._files:
            Path(path).parent.mkdir(parents=True, exist_ok=True)
            self._files[path] = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o666)
        return self._files[path]


def _encode(prefix: str, lines: list[str]) -> bytes:
    return "".join(prefix + line for line in lines).encode(errors="surrogateescape")


def _write_all(descriptor: int, data: bytes) -> None:
    remaining = memoryview(data)
    while remaining:
        try:
            remaining = remaining[os.write(descriptor, remaining) :]
        except BlockingIOError:  # another process has made the shared stream non-blocking
            select.select([], [descriptor], [])
