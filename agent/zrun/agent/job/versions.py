"""Records the commit and the packages with which each attempt begins (wire/versions.py).

The work begins once rank 0 is running, so no launch waits for it. Whatever fails is left out of the record.
"""

import asyncio
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from zrun.agent.host import git
from zrun.agent.host.packages import list_packages
from zrun.agent.job.context import Job
from zrun.agent.launch.torchrun import AttemptPaths
from zrun.core.host.storage_thread import StorageThread
from zrun.core.ipc.events import RankEvent
from zrun.core.release import RELEASE
from zrun.core.strings.formatting import format_list
from zrun.wire import versions

FINISH_S: Final = 1.0
"""How long the end of a very short job waits for its record."""
_MOST_NAMED: Final = 20
_OTHER_PROGRAM: Final = ["-m", "zrun.worker.exec_program"]
"""A rank with these arguments becomes a program such as a shell script, which may choose any interpreter."""


class VersionRecorder:
    def __init__(self, job: Job) -> None:
        self._job = job
        self._tasks: dict[int, asyncio.Task[None]] = {}
        """The recordings under way, by attempt."""

    def on_started(self, paths: AttemptPaths, started: RankEvent) -> None:
        """Take rank 0's STARTED event. It comes again if that process executes another script."""
        if "search_path" not in started:
            return
        if (earlier := self._tasks.get(paths.attempt)) is not None:
            earlier.cancel()
        self._tasks = {attempt: task for attempt, task in self._tasks.items() if not task.done()}
        self._tasks[paths.attempt] = asyncio.create_task(self._record_or_log(paths, started))

    async def close(self) -> None:
        if self._tasks:
            await asyncio.wait(self._tasks.values(), timeout=FINISH_S)
        for task in self._tasks.values():
            task.cancel()

    async def _record_or_log(self, paths: AttemptPaths, started: RankEvent) -> None:
        try:
            await self._record(paths, started)
        except Exception as error:  # nobody awaits the result, and the job does not need it
            self._job.log.warning("cannot record the versions", error=repr(error))

    async def _record(self, paths: AttemptPaths, started: RankEvent) -> None:
        """Write the record after each part, because the next may outlast the job."""
        record = versions.Versions(paths.attempt, release=RELEASE)
        if started["argv"][:2] != _OTHER_PROGRAM:
            # A stall of the packages' storage must not hold up the logs, which use the job's thread.
            with closing(StorageThread()) as thread:
                packages = await asyncio.wrap_future(thread.start(partial(list_packages, started["search_path"])))
                previous = await asyncio.wrap_future(
                    thread.start(partial(versions.read_previous, paths.folder, paths.attempt))
                )
            record = replace(record, python=started["python"], executable=started["executable"], packages=packages)
            if previous is not None and (changed := versions.list_changed_packages(previous, record)):
                self._job.warn(f"attempt {paths.attempt} has other packages: {format_list(changed, _MOST_NAMED)}")
        self._write(paths, record)

        spec = self._job.spec
        workdir = Path(spec.workdir)
        script = None if spec.run[0].startswith("-") else workdir / spec.run[0]
        if (state := await git.find_commit(workdir, script)) is not None:
            self._write(paths, replace(record, git=state))
            modified = await git.is_modified(Path(state.root))
            self._write(paths, replace(record, git=replace(state, modified=modified)))

    def _write(self, paths: AttemptPaths, record: versions.Versions) -> None:
        path = versions.locate(paths.folder, paths.node, paths.attempt)
        self._job.storage.thread.start(partial(versions.write, path, record))
