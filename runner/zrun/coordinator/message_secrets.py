"""Hides credentials in notifications, which leave the machine and are read by a whole channel."""

from collections.abc import Iterable
from dataclasses import replace

from zrun.coordinator.jobs.record import JobRecord
from zrun.core.strings.scrubber import Scrubber
from zrun.core.strings.text import map_leaves
from zrun.decisions.views.job_list import secrets_of
from zrun.decisions.views.notifications import Notification


def without_secrets(message: Notification, job: JobRecord, all_jobs: Iterable[JobRecord]) -> Notification:
    """Return the message as it may be sent, with the job's id and state among its facts.

    It lacks the job's declared secrets, what the dashboard hides of `all_jobs`, and the credentials in the job's
    variables.
    """
    variables = job.variables | job.spec.env
    guessed = secrets_of({"env": variables}).union(*(other.guessed_secrets for other in all_jobs))
    scrubber = Scrubber([*job.named_secrets.values(), *guessed])
    scrubber.learn_variables(variables)

    def hide(text: str) -> str:
        # The job's redactor also knows the values that a resume has replaced.
        return scrubber.scrub_shortened(job.redactor.text(text))

    facts = {"job": job.id, "state": job.state.state.value, **map_leaves(message.facts, str, hide)}
    return replace(message, text=hide(message.text), facts=facts)
