"""Identifies a path by its content if it is temporary, or if the command has just written it.

Two launches with `--config /tmp/tmp.x8Qz` and `--config /tmp/tmp.Lk3v` are the same if those files are. So the first
path becomes this `Value`, and the second differs from it only in its text:

    text        /tmp/tmp.x8Qz
    shape       <temporary>, which is the text without the parts that may differ between launches
    content     a digest of the file
    is_written  whether the command has written the file
    is_place    whether the script may store results under this name
"""

import stat
import uuid
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from zrun.core.storage import reads
from zrun.spec.identity import contents
from zrun.spec.identity.values import Value, digest

_DESCRIPTORS: Final = ("/dev/fd/", "/proc/self/fd/")
"""How the paths begin that a shell passes for `<(command)`."""
_SHARED_ROOT: Final = Path("/tmp")  # noqa: S108 - nothing is written there
_TEMPORARY: Final = "<temporary>"


class TemporaryPaths:
    """Reads the paths of a command that was given in `workdir` at the time `began`.

    Ports and times may differ between equal launches. So `without_ports` is applied to a file's text before its digest
    is taken, and `without_times` to a folder's name.
    """

    def __init__(
        self,
        workdir: Path,
        variables: Mapping[str, str],
        began: float,
        without_ports: Callable[[str], str],
        without_times: Callable[[str], str],
    ) -> None:
        self._workdir = workdir
        self._began = began
        self._without_ports = without_ports
        self._without_times = without_times
        roots = (variables.get("SLURM_TMPDIR"), variables.get("TMPDIR"), str(_SHARED_ROOT))
        self._temporary_roots = [Path(root) for root in roots if root and root.startswith("/")]

    def read(self, text: str, *, by_command: bool) -> Value | None:
        """Return the Value of a path that is temporary, or that the command has written. Otherwise return None.

        `by_command` says that the running command has chosen the path, and so may have written it.
        """
        path = self._workdir / text
        if text.startswith(_DESCRIPTORS):
            # Reading a pipe would take its data from the script. So it gets a random content, which equals no other.
            content = contents.of_file(path, self._without_ports) if reads.is_file(path) else uuid.uuid4().hex
            return Value(text, shape=_TEMPORARY, content=content, is_written=True)

        path = path.resolve() if ".." in path.parts else path
        root = self._temporary_root(path)
        if root is not None and not reads.is_file(path):
            return self._as_folder(text, path, root)

        is_temporary = root is not None
        is_written = by_command and path.lstat().st_mtime >= self._began
        if not is_temporary and not is_written:
            return None  # an ordinary path, such as configs/base.yaml
        return self._as_file(text, path, is_temporary=is_temporary, is_written=is_written)

    def _as_file(self, text: str, path: Path, *, is_temporary: bool, is_written: bool) -> Value | None:
        # For a link that the command has just made, the target's path stands for the content.
        if is_written and reads.is_link(path):
            return Value(text, shape=text, content=digest(str(path.resolve())), is_written=True)
        # A file that is still open for writing, such as the log of `tee`, has no settled content.
        if not reads.is_file(path) or contents.is_being_written(path):
            return None

        file_stat = path.stat()
        # mktemp creates files with a random name, which only their owner may access.
        is_private = not stat.S_IMODE(file_stat.st_mode) & 0o077
        has_chosen_name = not is_private and not is_temporary
        # A script may write its results into an empty file, or name them after a file such as `experiment-3.yaml`.
        is_place = file_stat.st_size == 0 or has_chosen_name
        content = contents.of_file(path, self._without_ports)
        return Value(text, shape=_TEMPORARY, content=content, is_written=is_written, is_place=is_place)

    def _temporary_root(self, path: Path) -> Path | None:
        """Return the temporary directory that holds the path. A project may lie there, but is not temporary."""
        root = next((root for root in self._temporary_roots if path.is_relative_to(root)), None)
        is_of_project = root is not None and self._workdir.is_relative_to(root) and path.is_relative_to(self._workdir)
        return None if is_of_project else root

    def _as_folder(self, text: str, path: Path, root: Path) -> Value | None:
        """Return the value of a temporary path that is no file, or None if the user has chosen its whole name.

        Only the part that a scheduler or `mktemp -d` has named is masked. The names below it still count:

            $SLURM_TMPDIR/data    <temporary>/data, because that root may change with each job
            /tmp/tmp.x8Qz/data    <temporary>/<temporary>/data, for the root and for mktemp's folder
            /tmp/my-run           None, because it is the same next time
        """
        parts = list(path.relative_to(root).parts)
        top = root.joinpath(*parts[:1])
        # A new folder inherits the setgid bit, which Kubernetes' fsGroup sets on a volume such as /tmp.
        is_private_folder = bool(parts) and reads.is_folder(top) and top.stat().st_mode & 0o777 == 0o700
        # `mktemp -d` makes a private folder. If the project itself lies in that folder, its name still counts.
        if is_private_folder and not self._workdir.is_relative_to(top):
            parts[0] = _TEMPORARY
        elif root == _SHARED_ROOT:
            return None

        shape = self._without_times("/".join([_TEMPORARY, *parts]))
        # Without `parts`, the path is the root itself. That holds everyone's temporary files, so it gets no digest.
        content = contents.of_folder(path, self._without_ports) if parts else ""
        return Value(text, shape=shape, content=content, is_place=True)
