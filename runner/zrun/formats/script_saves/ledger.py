"""The ledger: an append-only record, in the run directory, of what the script has saved in each attempt.

Each node appends to its own file, because appends from several NFS clients can overwrite each other. A reader merges
the files by the progress of the training, which the ranks have in common. Their clocks may differ.
"""

import json
import os
import re
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from operator import itemgetter
from pathlib import Path
from typing import Any, Final

from zrun.core.host.private_files import open_append
from zrun.core.release import KEY, stamp
from zrun.core.storage import reads

_NAME: Final = "saved-work.jsonl"
_EVENTS_WITH_PROGRESS: Final = frozenset({"written", "made", "made-early", "moved", "removed", "continued"})
"""Their `step` or `passes` says how far the rank was. Another event's may be that of a state that it has only tried."""
_LINES_PER_PARSE: Final = 1000
FINAL_WEIGHTS: Final = "final-weights"
"""The event for a `file` or folder in which a Session's script has saved weights after its last step, `after_step`.

Its `modified_ns` tells whether it has been overwritten since, as by the next run.
"""

Entry = dict[str, Any]
"""Has `event`, `attempt` and `rank`. The other keys depend on the event, and readers ignore unknown events."""


class Ledger:
    """One rank's access to the ledger: it appends to its node's file, and reads those of all nodes.

    An entry that cannot be written waits in a queue for the next `append`, so a disk that was full for a while loses
    none. The `listeners` see each entry at once.
    """

    def __init__(self, node_dir: Path, attempt: int, rank: int, warn: Callable[[str], object] | None = None) -> None:
        self.node_dir = node_dir
        self.attempt = attempt
        self.rank = rank
        self.listeners: list[Callable[[Entry], object]] = []
        self._warn = warn
        self._unwritten: deque[bytes] = deque()

    @property
    def is_written(self) -> bool:
        """Whether no entry is waiting."""
        return not self._unwritten

    def move_to(self, node_dir: Path, rank: int) -> None:
        """Continue as another rank, in another job."""
        self.node_dir = node_dir
        self.rank = rank

    def append(self, event: str, **fields: Any) -> None:
        entry = {"event": event, "attempt": self.attempt, "rank": self.rank, **fields}
        for listener in self.listeners:
            listener(entry)

        self._unwritten.append(
            f"\n{json.dumps(stamp(entry))}".encode()
        )  # the newline ends any truncated line before it
        self.flush()

    def flush(self) -> None:
        """Try to write the entries that are waiting."""
        while True:
            try:
                line = self._unwritten.popleft()
                self._write(line)
            except IndexError:  # the queue is empty
                return
            except OSError as error:
                self._unwritten.appendleft(line)
                is_deleted = isinstance(error, FileNotFoundError)  # the script may delete the run directory
                if (warn := self._warn) is not None and not is_deleted:
                    self._warn = None  # once is enough
                    warn(f"zrun cannot write {self.node_dir / _NAME} ({error}), so a restart may miss the next saves")
                return

    def _write(self, line: bytes) -> None:
        """Try twice, because this may be the attempt's last entry. Raises OSError."""
        try:
            self._write_once(line)
        except OSError:
            self._write_once(line)

    def _write_once(self, line: bytes) -> None:
        with os.fdopen(open_append(self.node_dir / _NAME), "ab", buffering=0) as file:
            while line:
                line = line[file.write(line) :]

    def read(self) -> list[Entry]:
        """Return the entries of every node that shares the run directory, by attempt and then by step.

        Within an attempt, each node's entries keep their order. Within a step, the order between nodes is unknown.
        """
        return self._merge(bytes.splitlines)

    def read_attempt(self) -> list[Entry]:
        """Return the entries of this attempt, without parsing the others, of which there may be very many."""
        mark = re.compile(rb'"attempt": ?%d\b' % self.attempt)

        def split_from_first_mark(content: bytes) -> list[bytes]:
            first = mark.search(content)
            return content[content.rfind(b"\n", 0, first.start()) + 1 :].splitlines() if first else []

        return [entry for entry in self._merge(split_from_first_mark) if entry["attempt"] == self.attempt]

    def _merge(self, split: Callable[[bytes], list[bytes]]) -> list[Entry]:
        nodes = [folder for folder in reads.list_folder(self.node_dir.parent) if folder.name.startswith("node-")]
        files = [folder / _NAME for folder in sorted({self.node_dir, *nodes})]
        entries_by_node = [list(_parse(split(file.read_bytes()))) for file in files if reads.exists(file)]
        if len(entries_by_node) == 1:
            return sorted(entries_by_node[0], key=itemgetter("attempt"))
        positioned = [pair for entries in entries_by_node for pair in _add_positions(entries)]
        return [entry for _, entry in sorted(positioned, key=itemgetter(0))]

    def read_earlier_attempts(self) -> list[Entry]:
        """Return the entries of earlier attempts, which a resume depends on. Raises UnreadableError."""
        if self.attempt <= 1:
            return []
        entries = reads.read_or_fail_attempt("zrun's record of the job's saves", self.read)
        return [entry for entry in entries if entry["attempt"] < self.attempt]


def _parse(lines: list[bytes]) -> Iterator[Entry]:
    """Yield the entries without their stamps. Parsing many lines in one call is twice as fast."""
    for start in range(0, len(lines), _LINES_PER_PARSE):
        batch = list(filter(None, lines[start : start + _LINES_PER_PARSE]))
        try:
            entries = json.loads(b"[%b]" % b",".join(batch))
        except ValueError:
            entries = []
            for line in batch:
                with suppress(ValueError):  # truncated by a crash or a full disk
                    entries.append(json.loads(line))
        for entry in entries:
            entry.pop(KEY, None)
        yield from entries


def _add_positions(entries: list[Entry]) -> Iterator[tuple[tuple[int, int, int], Entry]]:
    """Yield a node's entries, each after its attempt and the most steps and backward passes that the node had shown."""
    progress_by_attempt: dict[int, tuple[int, int]] = {}
    for entry in entries:
        progress = progress_by_attempt.get(entry["attempt"], (0, 0))
        if entry["event"] == "stepped":  # it follows the set-up of every node
            progress = max(progress, (1, 0))
        elif entry["event"] in _EVENTS_WITH_PROGRESS:
            progress = max(progress, (entry.get("step", 0), entry.get("passes", 0)))
        progress_by_attempt[entry["attempt"]] = progress
        yield (entry["attempt"], *progress), entry
