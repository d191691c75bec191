"""What the parts of a job's runner share: its settings, storage, memory, state machine, shim and latest attempt."""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from structlog.typing import FilteringBoundLogger

from zrun.agent.attempt import Attempt
from zrun.agent.decisions.events import NodeEvent
from zrun.agent.decisions.node import NodeMachine
from zrun.agent.host_memory import HostMemory
from zrun.agent.job.storage import JobStorage
from zrun.agent.launch.setup import SetupMarkers
from zrun.agent.launch.torchrun import AttemptPaths, describe_error
from zrun.agent.logs.leftovers import drain_leftover_output
from zrun.agent.shim.client import ShimClient
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.errors import LaunchError
from zrun.core.host.storage_thread import StorageStalledError
from zrun.core.strings.redact import Redactor
from zrun.formats.logs.process_log import read_tail
from zrun.spec.copied_job import in_copy
from zrun.spec.job import JobSpec, spec_from_dict
from zrun.wire.order import JobConfig

_T = TypeVar("_T")


class Job(ABC):
    """One job on this node, as the parts of its runner see it. JobRunner is the implementation.

    `attempt` is the latest attempt, which may have ended, and only the Launcher sets it. Only the ShimLink sets `shim`.
    """

    machine: NodeMachine

    def __init__(self, config: JobConfig, node: str, boot: str, log: FilteringBoundLogger) -> None:
        self.submitted_spec = in_copy(spec_from_dict(config.spec))
        self.config = config
        self.node = node
        self.boot = boot
        """The id of this start of the agent."""
        self.log = log.bind(job=config.job)
        self.redactor = Redactor(config.secrets.values())
        self.storage = JobStorage(config, node, self.warn)
        self.memory = HostMemory(self.warn)
        self.setup_markers = SetupMarkers(self.storage.node_dir)
        """The record of the setup commands that have succeeded on this node, and of the variables that they left."""
        self.attempt: Attempt | None = None
        self.shim: ShimClient | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    @abstractmethod
    def feed(self, event: NodeEvent) -> None:
        """Pass an event to the state machine and execute its actions. Events raised meanwhile are queued."""

    @abstractmethod
    def poll(self) -> None:
        """Read output, rank events and heartbeats, and fire timers. Called every 50-250 ms, and by a rank's wake-up."""

    @property
    def spec(self) -> JobSpec:
        """The job's spec, with the variables and the interpreter that its setup commands have left on this node."""
        return self.setup_markers.environment_of(self.submitted_spec).apply(self.submitted_spec, self.config.secrets)

    @property
    def paths(self) -> AttemptPaths:
        attempt = self.machine.state.record.attempt
        storage = self.storage
        return AttemptPaths(storage.folder, self.config.job, self.node, attempt, self.boot, storage.local_folder.path)

    def run(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a background task, which is cancelled when the job closes."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def on_storage(self, work: Callable[[], _T]) -> _T:
        """Run `work`, which a launch needs, on the storage thread and return its result. Warn if it stalls."""
        warning = f"attempt {self.machine.state.record.attempt} waits for its storage to answer on {self.node}"
        return await self.storage.run(work, partial(self.warn, warning))

    @abstractmethod
    def read_events(self, rank: int) -> None:
        """Feed the rank's new events to the state machine."""

    def read_left_over(self) -> None:
        """Add to the logs any earlier attempt's output that a dead agent, a full disk or a stall has left unread."""
        newest = self.attempt.paths.attempt if self.attempt is not None else None
        drain = partial(drain_leftover_output, self.paths, newest, self.spec, self.warn, lambda: self.redactor)
        self.storage.post(drain)

    def read_log_tail(self, log: Path, start: int = 0) -> list[str]:
        """Return the last lines of a log, redacted, or none while the storage stalls."""
        try:
            text = self.storage.thread.call(lambda: read_tail(log, start))
            return [self.redactor.text(line) for line in text.splitlines()[-50:]]
        except StorageStalledError:
            return []

    def failure(self, kind: FailureKind, why: str | LaunchError | OSError) -> Failure:
        """Return a redacted failure of the node itself, for which rank -1 stands."""
        message = why if isinstance(why, str) else describe_error(why, self.storage.node_dir)
        return Failure(rank=-1, node=self.node, kind=kind, at=time.time(), message=self.redactor.text(message))

    def warn(self, text: str) -> None:
        text = self.redactor.text(text)
        self.log.warning("job warning", why=text)
        self.machine.state.record.warn(text)
