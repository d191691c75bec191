"""Finds the parts of a command's arguments and variables that may differ when the same training is launched again.

A script may pass `--port 29617 --config /tmp/tmp.x8Qz` today, and other values tomorrow, for the same training. A
Reader gives each value a *shape*, in which such parts are placeholders like `<port>` and `<temporary>`. For a temporary
file, it adds a digest of the content. values.py compares shapes and contents.

A value is a *place* if the script may store its results under that name. With another name, it might not find them
again, even if the shapes are equal. For example:

    value                                   shape             content          place
    --lr=0.1                                unchanged         -                no
    --port=29617                            --port=<port>     -                no
    a settings file from `mktemp`           <temporary>       of the file      no
    a new name with the current time in it  the time masked   -                yes
"""

import re
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.storage import reads
from zrun.core.strings import moments
from zrun.spec.identity.addresses import Addresses
from zrun.spec.identity.temporary_paths import TemporaryPaths
from zrun.spec.identity.values import Value

_NAMED_AFTER_NODE: Final = re.compile(r"(?<!/)[/_.-]<node|<node[^>]*>[/_.-]")
"""Matches a masked node name within a longer name, as in `out-<node>`, under which results may be stored."""
_STAMPED_BEFORE_S: Final = 600.0
"""A caller may have read the clock this long before it gave the command."""
_PREPARED_BEFORE_S: Final = 5.0
"""A caller may have made a folder with that time in its name this long before it gave the command."""


class Reader:
    """Reads the values of one command, or of one launch below it.

    Args:
        workdir: The directory to which relative paths refer.
        variables: The environment, which names the temporary directory and the allocation's machines.
        began: When the command was given, by the clock that stamps files.

    """

    def __init__(self, workdir: Path, variables: Mapping[str, str], began: float) -> None:
        self._workdir = workdir
        self._began = began

        # A time in a value counts as "now" if it lies between these two.
        allocation_start = variables.get("SLURM_JOB_START_TIME", "")
        self._earliest = min(
            began - _STAMPED_BEFORE_S, int(allocation_start) if allocation_start.isdecimal() else began
        )
        self._latest = time.time() + 1

        self._addresses = Addresses(variables)
        self._paths = TemporaryPaths(workdir, variables, began, self._addresses.without_ports, self._without_times)

    def words(self, words: Sequence[str], *, by_command: bool) -> list[Value]:
        """Read the words of a command line. Each is named after the option before it, if there is one."""
        # For `--port 29617`, the names are "" and `--port`.
        options = (before if before.startswith("-") else "" for before in ("", *words))
        return [self.value(word, option, by_command=by_command) for word, option in zip(words, options, strict=False)]

    def value(self, text: str, name: str, *, by_command: bool) -> Value:
        """Read the value of the option or variable `name`.

        `by_command` is False for the user's own command. It is True for a value that this command has chosen while it
        ran, as when a shell script calls torchrun. That script may have just written the file that the value names.
        """
        # In `--config=a.yaml`, only the operand `a.yaml` can be a path. Without an `=`, the operand is the whole text.
        option, equals, operand = _without_repeated_entries(text, name).rpartition("=")
        prefix = option + equals
        with suppress(OSError, ValueError):  # then it is no path
            if operand and (file := self._paths.read(operand, by_command=by_command)) is not None:
                return Value(text, prefix + file.shape, file.content, file.is_written, file.is_place)

        shape = prefix + ("<machine>" if self._addresses.is_machine(operand) else operand)
        # `29500` alone is just a number. So put the name in front for a moment, as in `MASTER_PORT=29500`.
        shape = self._addresses.without_ports(f"{name}={shape}").removeprefix(f"{name}=")
        shape = self._addresses.without_nodes(shape)

        timeless = self._without_times(shape)
        # The shape stays if it has no recent time, or if it names an input, where the time selects what is read.
        if timeless == shape or self._is_input(operand):
            return Value(text, shape, is_place=bool(_NAMED_AFTER_NODE.search(shape)))
        # This names an output after the current time, like `out/20260101-1200`.
        return Value(text, timeless, is_place=True)

    def has_date(self, text: str) -> bool:
        """Whether the text holds a day on which the command has run."""
        return moments.mask_dates(text, self._earliest, self._latest) != text

    def _without_times(self, text: str) -> str:
        return moments.mask_times(text, self._earliest, self._latest)

    def _is_input(self, text: str) -> bool:
        """Whether the text names a file or a non-empty folder from before this command, such as an earlier result."""
        with suppress(OSError, ValueError):
            path = self._workdir / text
            is_older = path.stat().st_mtime < self._began - _PREPARED_BEFORE_S
            return is_older and (reads.is_file(path) or any(path.iterdir()))
        return False


def _without_repeated_entries(text: str, name: str) -> str:
    """Drop the repeated entries of a search path, which grows each time that a batch script submits itself."""
    if name.endswith("PATH") or name == "LD_PRELOAD":
        return ":".join(dict.fromkeys(text.split(":")))
    return text
