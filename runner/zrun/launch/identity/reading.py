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
    `out` in a folder from `mktemp -d`      <temporary>/out   of the folder    yes
    a new name with the current time in it  the time masked   -                yes
"""

import ipaddress
import re
import socket
import stat
import time
import uuid
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.strings import moments
from zrun.launch.identity import contents
from zrun.launch.identity.allocation import Allocation
from zrun.launch.identity.values import Value, digest

_PORT: Final = re.compile(r"""((?<![a-z])port["']?\s*[=:\s]\s*["']?)\d{4,5}(?![\w.])""", re.IGNORECASE)
"""Matches `port=29500`, `port 29500` or `"port": 29500`. Group 1 is all that precedes the number."""
_ADDRESS: Final = re.compile(r"(?<![\w.-])(?P<scheme>tcp://)?(?P<host>[\w.-]+|\[[\da-f:]+\]):\d{4,5}(?![\w.])")
"""Matches `HOST:PORT`, with or without `tcp://`."""
_IP_ADDRESS: Final = re.compile(r"(?<![\w.])\d{1,3}(\.\d{1,3}){3}(?![\w.])")
_NAMED_AFTER_NODE: Final = re.compile(r"(?<!/)[/_.-]<node|<node[^>]*>[/_.-]")
"""Matches a masked node name within a longer name, as in `out-<node>`, under which results may be stored."""
_DESCRIPTORS: Final = ("/dev/fd/", "/proc/self/fd/")
"""How the paths begin that a shell passes for `<(command)`."""
_SHARED_ROOT: Final = Path("/tmp")  # noqa: S108 - nothing is written there
_TEMPORARY: Final = "<temporary>"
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

        roots = (variables.get("SLURM_TMPDIR"), variables.get("TMPDIR"), str(_SHARED_ROOT))
        self._temporary_roots = [Path(root) for root in roots if root and root.startswith("/")]

        host_name = socket.gethostname()
        machines = (variables.get("MASTER_ADDR"), variables.get("SLURM_JOB_NODELIST"))
        self._machines = {"localhost", host_name, host_name.partition(".")[0], *filter(None, machines)}
        self._node_list = variables.get("SLURM_JOB_NODELIST", "")
        self._allocation = Allocation(self._node_list)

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
            if operand and (file := self._as_file(operand, by_command=by_command)) is not None:
                return Value(text, prefix + file.shape, file.content, file.is_written, file.is_place)

        shape = prefix + ("<machine>" if self._is_machine(operand) else operand)
        # `29500` alone is just a number. So put the name in front for a moment, as in `MASTER_PORT=29500`.
        shape = self._without_ports(f"{name}={shape}").removeprefix(f"{name}=")
        shape = self._without_nodes(shape)

        timeless = moments.mask_times(shape, self._earliest, self._latest)
        # A recent time is masked in the name of an output. In the name of an input, it selects what is read.
        if timeless == shape or self._is_input(operand):
            return Value(text, shape, is_place=bool(_NAMED_AFTER_NODE.search(shape)))
        return Value(text, timeless, is_place=True)

    def has_date(self, text: str) -> bool:
        """Whether the text holds a day on which the command has run."""
        return moments.mask_dates(text, self._earliest, self._latest) != text

    def _as_file(self, text: str, *, by_command: bool) -> Value | None:
        """Return the Value of a path that is temporary, or that the command has written. Otherwise return None.

        Such a path is identified by its content rather than by its name.
        """
        path = self._workdir / text
        if text.startswith(_DESCRIPTORS):
            # Reading a pipe would take its data from the script. So it gets a random content, which equals no other.
            content = contents.of_file(path, self._without_ports) if path.is_file() else uuid.uuid4().hex
            return Value(text, _TEMPORARY, content, is_written=True)

        path = path.resolve() if ".." in path.parts else path
        root = self._temporary_root(path)
        if root is not None and not path.is_file():
            return self._as_folder(text, path, root)

        is_temporary = root is not None
        is_written = by_command and path.lstat().st_mtime >= self._began
        if not is_temporary and not is_written:
            return None
        # For a link that the command has just made, the target's path stands for the content.
        if is_written and path.is_symlink():
            return Value(text, text, digest(str(path.resolve())), is_written=True)
        # A file that is still open for writing, such as the log of `tee`, has no settled content.
        if not path.is_file() or contents.is_being_written(path):
            return None

        file_stat = path.stat()
        # mktemp creates files with a random name, which only their owner may access.
        is_private = not stat.S_IMODE(file_stat.st_mode) & 0o077
        has_chosen_name = not is_private and not is_temporary
        # A script may write its results into an empty file, or name them after a file such as `experiment-3.yaml`.
        is_place = file_stat.st_size == 0 or has_chosen_name
        return Value(text, _TEMPORARY, contents.of_file(path, self._without_ports), is_written, is_place)

    def _temporary_root(self, path: Path) -> Path | None:
        """Return the temporary directory that holds the path. A project may lie there, but is not temporary."""
        root = next((root for root in self._temporary_roots if path.is_relative_to(root)), None)
        is_of_project = root is not None and self._workdir.is_relative_to(root) and path.is_relative_to(self._workdir)
        return None if is_of_project else root

    def _as_folder(self, text: str, path: Path, root: Path) -> Value | None:
        """Return the value of a temporary path that is no file, or None if the user has chosen its whole name.

        Only the part that a scheduler or `mktemp -d` has named is masked. The names below it still count.
        """
        parts = list(path.relative_to(root).parts)
        top = root.joinpath(*parts[:1])
        is_private_folder = bool(parts) and top.is_dir() and stat.S_IMODE(top.stat().st_mode) == 0o700
        if is_private_folder and not self._workdir.is_relative_to(top):  # as `mktemp -d` makes it
            parts[0] = _TEMPORARY
        elif root == _SHARED_ROOT:
            # A path like /tmp/my-run is the same next time. Below $TMPDIR, the root itself may change with each job.
            return None

        shape = moments.mask_times("/".join([_TEMPORARY, *parts]), self._earliest, self._latest)
        # Without `parts`, the path is the root itself. That holds everyone's temporary files, so it gets no digest.
        return Value(text, shape, contents.of_folder(path, self._without_ports) if parts else "", is_place=True)

    def _is_input(self, text: str) -> bool:
        """Whether the text names a file or a non-empty folder from before this command, such as an earlier result."""
        with suppress(OSError, ValueError):
            path = self._workdir / text
            is_older = path.stat().st_mtime < self._began - _PREPARED_BEFORE_S
            return is_older and (path.is_file() or any(path.iterdir()))
        return False

    def _without_ports(self, text: str) -> str:
        """Mask ports and rendezvous addresses: `tcp://HOST:PORT`, and `HOST:PORT` for one of the job's machines.

        Other text of that form stays, such as `shard:5000` or the address of another server.
        """

        def mask(address: re.Match[str]) -> str:
            return "<address>" if address["scheme"] or self._is_machine(address["host"].strip("[]")) else address[0]

        return _ADDRESS.sub(mask, _PORT.sub(r"\1<port>", text))

    def _without_nodes(self, text: str) -> str:
        """Mask the names of the allocation's nodes, and this machine's addresses.

        A batch script may export a whole command line, with the name or the address of its first node in it.
        """
        if not self._node_list:
            return text
        text = _IP_ADDRESS.sub(lambda address: "<machine>" if self._is_machine(address[0]) else address[0], text)
        return self._allocation.mask(text)

    def _is_machine(self, name: str) -> bool:
        """Whether the name is that of this machine or of its allocation."""
        if name in self._machines:
            return True
        with suppress(ValueError, OSError):
            family = socket.AF_INET6 if ipaddress.ip_address(name).version == 6 else socket.AF_INET
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.bind((name, 0))  # possible only with one of this machine's own addresses
            return True
        return False


def _without_repeated_entries(text: str, name: str) -> str:
    """Drop the repeated entries of a search path, which grows each time that a batch script submits itself."""
    if name.endswith("PATH") or name == "LD_PRELOAD":
        return ":".join(dict.fromkeys(text.split(":")))
    return text
