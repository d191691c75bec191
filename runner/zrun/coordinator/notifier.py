"""Delivers a job's notifications to its `notify` URLs, in order, and records the outcomes.

Outcomes go to messages.jsonl, so a restarted coordinator continues where the last one stopped. Delivery is at least
once: a message in flight during a crash is sent again.

A launch inside another job's command, such as a torchrun in a shell script, has no URLs. It passes its messages through
`LaunchMessages` to that outer job, its `notifying_job`, which sends them with its own.
"""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.launch_messages import LaunchMessages, notifying_job
from zrun.coordinator.message_secrets import without_secrets
from zrun.coordinator.webhook import DeliveryResult, build_body, deliver
from zrun.core.host.private_files import read_plain
from zrun.core.lenient_json import parse_objects
from zrun.core.release import stamp
from zrun.core.strings.formatting import current_timestamp
from zrun.decisions.views.notifications import Notification, list_notifications

POLL_S: Final = 1.0
"""Polling interval, and the minimum interval between messages to one URL."""
FINAL_FLUSH_S: Final = 20.0
"""Time for the final messages when no other coordinator will follow."""
HANDOVER_FLUSH_S: Final = 1.0
"""Time for the pending messages at an exit, when the next coordinator can send the rest."""
_INCLUDED_IN: Final = {"bad_loss": "failed", "edited": "failed"}
"""A URL that asks for "failed" gets "bad_loss" too: a diverged job is as lost, but never reaches that state.

It also gets "edited", after which the next fault fails the job.
"""

Deliver = Callable[[str, dict[str, Any]], Awaitable[DeliveryResult]]


class Notifier:
    """Sends one message at a time to each URL of a job, so that they arrive in order.

    There is no queue. Each poll derives all of a job's messages from its state, and starts the first unsent one on each
    free *lane*, which is a job and one of its URLs. A URL is a secret, so only its name appears in keys and records.
    """

    def __init__(self, cluster: Cluster, deliver_to: Deliver = deliver) -> None:
        self._cluster = cluster
        self._deliver = deliver_to
        self._sent: dict[str, set[tuple[str, str]]] = {}
        """By job: the (message key, secret name) of each delivery that has begun, whatever its outcome."""
        self._in_flight: dict[tuple[str, str], asyncio.Task[None]] = {}
        """The delivery that is under way on each lane, by (job, name of the secret)."""
        self._finished_jobs: dict[str, float | None] = {}
        """Finished jobs with nothing left to send -> their end time."""
        self._is_last_coordinator = False
        self._launch_messages = LaunchMessages(cluster)

    async def run(self) -> None:
        """Send notifications until cancelled."""
        while True:
            self.poll()
            await asyncio.sleep(POLL_S)

    async def finish(self, *, last: bool) -> None:
        """Flush pending messages. With `last`, no coordinator follows, so wait longer and record failures."""
        self._is_last_coordinator = last
        try:
            async with asyncio.timeout(FINAL_FLUSH_S if last else HANDOVER_FLUSH_S):
                while self.poll():
                    await asyncio.wait(self._in_flight.values(), return_when=asyncio.FIRST_COMPLETED)
        except TimeoutError:
            unfinished_tasks = list(self._in_flight.values())
            for task in unfinished_tasks:
                task.cancel()
            await asyncio.gather(*unfinished_tasks, return_exceptions=True)

    def poll(self) -> bool:
        """Start the deliveries that are due. Returns whether any is in flight."""
        for job in self._cluster.jobs.values():
            # Compare the end times, because a job may have been resumed and have finished again.
            is_done = job.state.has_ended and self._finished_jobs.get(job.id, -1.0) == job.state.ended_at
            if is_done:
                continue
            has_recipient = bool(job.spec.notify or notifying_job(job))
            if not has_recipient:
                continue
            try:
                self._poll_job(job)
            except Exception as error:  # must not affect jobs or other notifications
                job.log.exception("notification check failed", why=f"{type(error).__name__}: {error}")
        return bool(self._in_flight)

    def _poll_job(self, job: JobRecord) -> None:
        messages = list_notifications(job.state, self._cluster.clock.now(), job.views.pauses)
        if notifying_job(job):  # the outer job sends them
            self._launch_messages.append(job, messages)
            return

        sent = self._sent.get(job.id)
        if sent is None:
            sent = self._sent[job.id] = _read_sent(job)

        has_unsent = False
        for message in (*self._launch_messages.read(job), *messages):
            # `message.on` is the occasion, such as "hang", and a rule lists the occasions that it wants. A URL that
            # several rules name gets the message once.
            triggers = {message.on, _INCLUDED_IN.get(message.on)}
            for secret_name in dict.fromkeys(rule.url_secret for rule in job.spec.notify if triggers & {*rule.on}):
                if (message.key, secret_name) in sent:
                    continue
                has_unsent = True
                lane = (job.id, secret_name)
                url = job.environment.secrets.get(secret_name)
                # A restarted coordinator may lack the secret. The message then waits until a resume supplies it.
                if url is not None and lane not in self._in_flight:
                    sent.add((message.key, secret_name))
                    self._in_flight[lane] = asyncio.create_task(self._send(job, message, secret_name, url))

        if job.state.has_ended and not has_unsent:
            self._finished_jobs[job.id] = job.state.ended_at

    async def _send(self, job: JobRecord, message: Notification, secret_name: str, url: str) -> None:
        try:
            message = without_secrets(message, job, self._cluster.jobs.values())
            outcome = await self._deliver(url, build_body(message.on, message.text, message.facts))
            self._record(job, message, secret_name, outcome)
        except asyncio.CancelledError:
            if self._is_last_coordinator:  # otherwise the next one finds no record, and sends it again
                self._record(
                    job,
                    message,
                    secret_name,
                    DeliveryResult(delivered=False, error="the coordinator exited before delivery"),
                )
            raise
        except Exception as error:  # log the bug and keep running
            job.log.exception("notification failed", why=f"{type(error).__name__}: {error}")
        finally:
            del self._in_flight[job.id, secret_name]

    def _record(self, job: JobRecord, message: Notification, secret_name: str, outcome: DeliveryResult) -> None:
        """Append the outcome to messages.jsonl, and log it. Even an undelivered message is then not sent again."""
        error = job.redactor.text(outcome.error)
        line = {
            "ts": current_timestamp(),
            "key": message.key,
            "on": message.on,
            "to": secret_name,
            "delivered": outcome.delivered,
            "status": outcome.status,
            "tries": outcome.tries,
            "error": error,
            "text": message.text,
        }
        file_writer = self._cluster.file_writer
        folder = job.folder
        file_writer.append_line(
            folder.root, folder.sent_notifications_file, json.dumps(stamp(line), ensure_ascii=False)
        )

        log = job.log.info if outcome.delivered else job.log.warning
        log(
            "message delivered" if outcome.delivered else "message not delivered",
            to=secret_name,
            on=message.on,
            why=error or message.key,
            status=outcome.status,
            tries=outcome.tries,
        )

        if not outcome.delivered:
            why = f"{outcome.status or 'no answer'}: {error}"
            # Note the failure in events.jsonl, under the number of the journal's latest committed event.
            job.run_files.append_remark(
                self._cluster.pipeline.committed_n, "a message was not delivered", to=secret_name, error=why
            )


@contextlib.asynccontextmanager
async def run_notifier(cluster: Cluster, *, embedded: bool) -> AsyncIterator[None]:
    """Run the notifier for the duration of the block and flush it on exit."""
    notifier = Notifier(cluster)
    running = asyncio.create_task(notifier.run())
    try:
        yield
    finally:
        running.cancel()
        # An embedded coordinator belongs to one launch, so it has no successor once that launch's job is over.
        await notifier.finish(last=embedded and all(job.state.has_ended for job in cluster.jobs.values()))


def _read_sent(job: JobRecord) -> set[tuple[str, str]]:
    """Return the messages handled by earlier coordinators. A truncated last line counts as unsent."""
    try:
        text = read_plain(job.folder.sent_notifications_file)
    except OSError:
        return set()
    return {(str(line.get("key")), str(line.get("to"))) for line in parse_objects(text.splitlines())}
