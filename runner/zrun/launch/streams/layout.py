"""Where each rank's stdout and stderr go, by the rules of torchrun's logging options. Does no I/O."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from string import Template
from typing import Final

from zrun.core.ipc.console import STDERR, STDOUT, Channel, Source

OPTIONS: Final = (
    "log-dir",
    "redirects",
    "tee",
    "log-line-prefix-template",
    "duplicate-stdout-filters",
    "duplicate-stderr-filters",
)
PREFIX_VARIABLE: Final = "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE"
NAMES: Final = {STDOUT: "stdout", STDERR: "stderr"}
_SELECTION: Final = re.compile(r"[0-3]|\d{1,9}:[0-3](,\d{1,9}:[0-3])*", re.ASCII)


def parse_selection(text: str, ranks: int) -> list[int]:
    """Return each local rank's streams as a bit mask: 1 is stdout, 2 stderr and 3 both. Raises ValueError.

    For three ranks, `3` gives [3, 3, 3], and `0:1,1:2` gives [1, 2, 0].
    """
    if not _SELECTION.fullmatch(text):
        raise ValueError(text)
    if ":" not in text:
        return [int(text)] * ranks
    masks = {int(rank): int(mask) for rank, mask in (pair.split(":") for pair in text.split(","))}
    return [masks.get(rank, 0) for rank in range(ranks)]


@dataclass(frozen=True, slots=True)
class Layout:
    """torchrun's logging options. The lists have one entry per local rank, and masks are sums of STDOUT and STDERR.

    A *redirected* stream goes only to a file. A *teed* one goes to a file and, with a prefix, to the console. Any other
    *passes through* to the console unchanged.
    """

    redirects: list[int]
    tee: list[int]
    shown: list[bool]
    """Whether the rank's output may reach the console, by --local-ranks-filter."""
    log_dir: str = ""
    """This run's directory below --log-dir; empty if no file is written."""
    role: str = "default"
    prefix: str = ""
    filters: Mapping[str, list[str]] = field(default_factory=dict)
    """Stream name -> texts. Lines that are teed and contain one are also written to filtered_NAME.log."""
    hostname: str = ""

    def _entry(self, local_rank: int) -> int:
        """Return a rank's index in the lists. Ranks that the script has added to its job share the last one."""
        return min(local_rank, len(self.shown) - 1)

    def _is_written(self, local_rank: int, stream: int) -> bool:
        entry = self._entry(local_rank)
        return bool((self.redirects[entry] | self.tee[entry]) & stream)

    def passes_through(self, local_rank: int, stream: int) -> bool:
        return self.shown[self._entry(local_rank)] and not self._is_written(local_rank, stream)

    def is_teed(self, source: Source) -> bool:
        entry = self._entry(source.local_rank)
        return self.shown[entry] and bool(self.tee[entry] & source.stream)

    def file_of(self, source: Source) -> str | None:
        if not self._is_written(source.local_rank, source.stream):
            return None
        return f"{self._attempt_dir(source)}/{source.local_rank}/{NAMES[source.stream]}.log"

    def filtered_file_of(self, source: Source) -> str:
        return f"{self._attempt_dir(source)}/filtered_{NAMES[source.stream]}.log"

    def _attempt_dir(self, source: Source) -> str:
        # torchrun counts attempts from 0, and zrun from 1.
        return f"{self.log_dir}/attempt_{source.attempt - 1}"

    def prefix_of(self, source: Source) -> str:
        template = Template(self.prefix or "[${role_name}${local_rank}]:")
        return template.safe_substitute(
            role_name=self.role, rank=source.rank, local_rank=source.local_rank, hostname=self.hostname
        )

    def choose_channels(self, terminals: set[int], *, merged: bool) -> list[list[Channel]]:
        """Choose what each rank gets as [stdout, stderr]: a terminal if the stream passes through to one, or a pipe.

        `terminals` has those of our own streams that are terminals. `merged` says that both are the same file. A rank's
        stderr then shares the channel of its stdout if both pass through, which keeps their lines in order.
        """
        chosen = []
        for rank in range(len(self.shown)):
            passed_through = {stream for stream in NAMES if self.passes_through(rank, stream)}
            out, err = (Channel.TERMINAL if stream in passed_through & terminals else Channel.PIPE for stream in NAMES)
            chosen.append([out, Channel.STDOUT if merged and len(passed_through) == 2 else err])
        return chosen
