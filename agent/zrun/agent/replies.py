"""Answers the coordinator's requests for a profile, a job's secrets, a node or file check, or `zrun doctor`'s facts."""

import asyncio
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from structlog.typing import FilteringBoundLogger

from zrun.agent.host.file_stamps import stamp_paths
from zrun.agent.job.runner import JobRunner
from zrun.agent.launch.node_check import run_check
from zrun.agent.launch.probe import probe_node
from zrun.core import env
from zrun.core.host.storage_thread import StorageThread
from zrun.core.interpreters import default_python
from zrun.wire.order import Examine
from zrun.wire.profile import Profile, Profiled
from zrun.wire.report import Examined, Secrets, Up


class Replies:
    """Collects the answers until the agent `take`s them for its next report.

    `jobs` is the agent's own table of jobs. An `Up` is any message from an agent to the coordinator.
    """

    def __init__(
        self, jobs: Mapping[str, JobRunner], request_report: Callable[[], None], log: FilteringBoundLogger
    ) -> None:
        self._jobs = jobs
        self._request_report = request_report
        self._log = log
        self._unsent: list[Up] = []
        self.node_checks: dict[asyncio.Task[None], str] = {}
        """Running node checks, each with the id of its job, if any."""

    def take(self) -> list[Up]:
        messages = self._unsent
        self._unsent = []
        return messages

    def send_profile(self, job: str, profile: Profile) -> None:
        self._unsent.append(Profiled(job, profile))
        self._request_report()

    def send_secrets(self, job_id: str) -> None:
        if job_id in self._jobs:
            text_secrets, binary_secrets = env.split_binary(self._jobs[job_id].config.secrets)
            self._unsent.append(Secrets(job_id, text_secrets, binary_secrets))
            self._request_report()

    async def probe(self, request: Examine) -> None:
        """Probe the node for `zrun doctor`, in a thread so that heartbeats continue."""
        python = request.python or default_python()
        workdir = request.workdir or str(Path.cwd())
        facts = await asyncio.to_thread(probe_node, python, workdir, request.folder)
        self._unsent.append(Examined(request.number, facts, time.time()))
        self._request_report()

    def start_file_check(self, request: Examine) -> None:
        """Stamp the paths on a thread of their own, so that stalled storage delays neither others nor the exit."""

        def reply(stamps: asyncio.Future[dict[str, str]]) -> None:
            self._unsent.append(Examined(request.number, stamps.result(), time.time()))
            self._request_report()

        thread = StorageThread()
        work = thread.start(lambda: stamp_paths(request.present, request.identical))
        thread.close()
        asyncio.wrap_future(work).add_done_callback(reply)

    def start_node_check(self, request: Examine, job_id: str) -> None:
        """Begin to test the node's GPUs and network."""
        task = asyncio.create_task(self._check_node(request, self._jobs.get(job_id)))
        self.node_checks[task] = job_id if job_id in self._jobs else ""
        task.add_done_callback(self.node_checks.pop)

    async def _check_node(self, request: Examine, job: JobRunner | None) -> None:
        """Run a node check. Tell the coordinator its port, the start of its all-reduce, and finally its outcome."""

        def reply(**fields: Any) -> None:
            self._unsent.append(Examined(request.number, {}, time.time(), **fields))
            self._request_report()

        outcome = await run_check(
            request,
            job.config if job else None,
            lambda port: reply(check_port=port),
            lambda: reply(check_reducing=True),
        )
        self._log.info("node check finished", stage=outcome.stage, error=outcome.error)
        reply(check=outcome)

    def cancel_obsolete_checks(self) -> None:
        """Free the GPUs if a check's job has ended or restarted without waiting for it."""
        for task, job_id in self.node_checks.items():
            # A check that belongs to no job always runs to its end.
            if job_id and not task.cancelling() and (job_id not in self._jobs or not self._jobs[job_id].idle):
                task.cancel()
