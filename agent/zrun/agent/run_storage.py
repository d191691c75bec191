"""One job's access to its run directory and other shared storage, for which the agent's loop must not wait."""

import asyncio
import contextlib
import math
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, TypeVar

from zrun.core.host.private_files import make_folder
from zrun.core.host.storage_thread import StorageThread
from zrun.core.storage import reads

REPORT_AFTER_S: Final = 10.0
PROBE_S: Final = 10.0
"""A rank must stand still for this long before the storage is probed, and probes are at least this far apart."""
_CHECK_S: Final = 0.05
_T = TypeVar("_T")


class RunStorage:
    """Writes to the run directory through a StorageThread, and finds out when the job's storage has stalled.

    A stall shows when a write does not return. Ranks that print nothing cause no write, so the storage is also probed,
    but only while a rank stands still. Each stall of REPORT_AFTER_S is reported with its path.
    """

    def __init__(self, run_dir: Path, local: Path | None, warn: Callable[[str], None]) -> None:
        self.thread = StorageThread()
        self._run_dir = self._folder_in_use = run_dir
        self._local = local
        """A node-local directory for `staged`. If it is None, files are written straight to their target."""
        self._warn = warn
        self._probed_at = -math.inf
        self._reported = False

    def poll(self) -> None:
        """Warn once about each stall that has lasted REPORT_AFTER_S."""
        stalled = self.thread.stalled_s >= REPORT_AFTER_S
        if stalled and not self._reported:
            self._warn(f"the storage of {self._folder_in_use} stopped answering; logs and ranks that use it wait")
        self._reported = stalled

    def may_block(self, others: Sequence[Path], still_s: float) -> bool:
        """Whether a stall of the run directory or of `others` may be why a rank has stood still for `still_s`."""
        # The probe runs in the background. If it hangs, a later call sees that in `stalled_s`.
        if still_s >= PROBE_S and self.thread.idle and time.monotonic() >= self._probed_at + PROBE_S:
            self._probed_at = time.monotonic()
            self.thread.start(lambda: self._probe([*others, self._run_dir]))
        return bool(self.thread.stalled_s)

    def _probe(self, folders: Sequence[Path]) -> None:
        for folder in folders:
            self._folder_in_use = folder  # if a call hangs, `poll` names this folder
            with contextlib.suppress(OSError):  # an error is an answer
                folder.stat()
                os.statvfs(folder)  # NFS may answer `stat` from its cache

    @contextlib.contextmanager
    def staged(self, target: Path) -> Iterator[Path]:
        """Yield a local directory, whose files then move into `target`, now or after a stall. Raises OSError."""
        if self._local is None:
            yield target
            return
        staging = Path(tempfile.mkdtemp(prefix="staged-", dir=self._local))
        try:
            yield staging
        finally:
            self.thread.post(lambda: _move_files(staging, target))

    async def run(self, work: Callable[[], _T], on_stall: Callable[[], None]) -> _T:
        """Return the result of `work`, however long it takes. `on_stall` is called once if it meets a stall."""
        future = asyncio.wrap_future(self.thread.start(work))
        while not future.done() and self.thread.stalled_s < REPORT_AFTER_S:
            await asyncio.wait([future], timeout=_CHECK_S)
        if not future.done():
            on_stall()
        return await asyncio.shield(future)  # the thread does the work in any case

    def post(self, work: Callable[[], object]) -> None:
        """Do housekeeping now or after a stall. Errors are ignored."""
        with contextlib.suppress(OSError):
            self.thread.post(work)

    async def caught_up(self) -> None:
        while not self.thread.idle:  # noqa: ASYNC110 - waits for another thread
            await asyncio.sleep(_CHECK_S)


def _move_files(source: Path, target: Path) -> None:
    try:
        make_folder(target)
        for file in sorted(filter(reads.is_file, reads.walk(source))):
            copy = target / file.relative_to(source)
            make_folder(copy.parent)
            with os.fdopen(os.open(copy, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as writing:
                writing.write(file.read_bytes())
    finally:
        shutil.rmtree(source, ignore_errors=True)
