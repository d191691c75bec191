"""Carries the notifications of a launch to the job whose command has made it.

If `run` is a shell script or a tool, the training is a job of its own. Only the outer job has the webhooks' URLs,
because ranks must not see them. So the launch appends its messages to a file of the outer job, which sends them.
"""

import json
from collections.abc import Iterable
from dataclasses import asdict, replace
from functools import cached_property, partial
from typing import Final

import msgspec

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.message_secrets import without_secrets
from zrun.core.host.private_files import read_plain
from zrun.core.host.storage_thread import StorageThread
from zrun.core.ipc.command_folder import NOTIFYING_JOB
from zrun.core.lenient_json import parse_objects
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.decisions.views.notifications import Notification

_OF_THE_COMMAND: Final = frozenset({"succeeded", "stopped", "preempted"})
"""The outer job reports these itself, once the whole command has ended. Only a launch knows why it has failed."""


def notifying_job(job: JobRecord) -> str:
    """Return the id of the job that sends this one's notifications, or ""."""
    return job.spec.torchrun.options.get(NOTIFYING_JOB, "") if job.spec.torchrun else ""


class LaunchMessages:
    """Appends to that file for a launch, and reads it for the outer job.

    A restarted coordinator appends its messages again. The sender recognizes the repeats by their keys.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._appended: set[str] = set()

    @cached_property
    def _storage(self) -> StorageThread:
        return StorageThread()

    def append(self, launch: JobRecord, messages: Iterable[Notification]) -> None:
        outer = RunFolder(launch.folder.root.parent / notifying_job(launch))
        for message in messages:
            key = f"{launch.id}/{message.key}"
            if key in self._appended or message.on in _OF_THE_COMMAND:
                continue
            self._appended.add(key)

            # The outer job does not know the variables and the arguments that its command has given this launch.
            redacted = replace(without_secrets(message, launch, self._cluster.jobs.values()), key=key)
            self._cluster.file_writer.append_line(
                outer.root, outer.launch_messages, json.dumps(stamp(asdict(redacted)))
            )

    def read(self, job: JobRecord) -> list[Notification]:
        """Return all messages of the job's launches, oldest first. There are none while the storage is away."""
        if not job.spec.may_run_own_launcher:
            return []  # a plain training script makes no launches
        try:
            text = self._storage.call(partial(read_plain, job.folder.launch_messages))
            return [msgspec.convert(line, Notification) for line in parse_objects(text.splitlines())]
        except (OSError, msgspec.ValidationError):
            return []
