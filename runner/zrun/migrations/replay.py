"""Corrects the replay of a journal that another release has written.

Every journal is replayed under today's rules, which may decide otherwise than its writer did: they may fail a job that
was in fact restarted, or restart one that has failed. Where the result disagrees with what is stored, the stored facts
win:

- A final verdict gives the state, the attempts, the incidents, the checkpoints and the skipped data, unless the job has
  been resumed since.
- Any other job has had every attempt and every incident that its journal or its verdict knows. From there on, today's
  rules decide.

The correction is an event, `FactsRestored`. A coordinator journals it, because the verdict is about to be overwritten,
and later replays need it too. A job whose replay agrees gets none, and neither does any job within one release.
"""

from collections import defaultdict
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from zrun.core.release import RELEASE
from zrun.core.states import FINAL, JobState
from zrun.decisions.events import CoordinatorStarted, Event, FactsRestored
from zrun.decisions.job.state import Job
from zrun.decisions.views.status import verdict_view
from zrun.migrations.journal_facts import JournalFacts
from zrun.migrations.restoration import build_final_restoration, build_restoration
from zrun.migrations.verdict_facts import ShownIncident, ShownJob, read_shown_job


class ReplayCheck:
    """Pass every replayed event to `note`. Afterwards, ask `find_correction` about each job."""

    def __init__(self) -> None:
        self.is_of_other_release = False
        """Whether another release has written the latest event."""
        self._facts: defaultdict[str, JournalFacts] = defaultdict(JournalFacts)

    def note(self, job: str | None, event: Event, at: float) -> None:
        if isinstance(event, CoordinatorStarted):
            self.is_of_other_release = event.release != RELEASE
        elif job is not None:
            self._facts[job].note(event, at)

    def find_correction(self, job: Job, verdict: dict[str, Any]) -> FactsRestored | None:
        """Return the event that gives the replayed job its stored facts, or None if it has them."""
        facts = self._facts.pop(job.job, None)
        if facts is None or not self.is_of_other_release:
            return None

        shown = read_shown_job(verdict)
        if shown is not None and shown.state in FINAL and _is_up_to_date(shown, facts):
            if _agrees_with_final_verdict(job, shown):
                return None
            return build_final_restoration(job, facts, shown, verdict)

        newest = shown if shown is not None and shown.attempt >= facts.highest_attempt else None
        if job.attempt < facts.highest_attempt or (newest is not None and _lacks_a_decision(job, newest)):
            return build_restoration(job, _find_last_state(facts, newest), facts, shown, verdict)
        return None


def _is_up_to_date(final: ShownJob, facts: JournalFacts) -> bool:
    if not _was_resumed_since(final, facts):
        return True
    # The verdict is that of the resumed job if this has been stopped before it could begin another attempt.
    return facts.is_told_to_end and final.attempt >= facts.highest_attempt


def _was_resumed_since(shown: ShownJob, facts: JournalFacts) -> bool:
    """Return whether the job has been resumed after the end of the verdict's last attempt."""
    if facts.resumed_at is None:
        return False
    ended_at = shown.attempts[-1].ended_at_s if shown.attempts else None
    return ended_at is None or ended_at <= round(facts.resumed_at, 3)  # a verdict has milliseconds


def _agrees_with_final_verdict(job: Job, shown: ShownJob) -> bool:
    replayed = read_shown_job(dict(verdict_view(job)))
    return (
        replayed is not None
        and (replayed.state, replayed.exit_code) == (shown.state, shown.exit_code or replayed.exit_code)
        and replayed.quarantined == shown.quarantined
        and _list_attempts(replayed) == _list_attempts(shown)
        and _list_checkpoints(replayed) == _list_checkpoints(shown)
        and len(replayed.incidents) == len(shown.incidents)
        and all(map(_is_same_incident, replayed.incidents, shown.incidents))
    )


def _list_attempts(shown: ShownJob) -> list[tuple[object, ...]]:
    return [(attempt.attempt, attempt.own_outcome, attempt.nodes, attempt.quarantined) for attempt in shown.attempts]


def _list_checkpoints(shown: ShownJob) -> list[tuple[int, int, str]]:
    return [(checkpoint.attempt, checkpoint.step, checkpoint.tier) for checkpoint in shown.checkpoints]


def _is_same_incident(replayed: ShownIncident, stored: ShownIncident) -> bool:
    """Compare all but the wording and the times."""
    after_step = UNSET if stored.after_step is UNSET else replayed.after_step
    return stored == replace(
        replayed,
        headline=stored.headline,
        opened_at_s=stored.opened_at_s,
        closed_at_s=stored.closed_at_s,
        after_step=after_step,
    )


def _lacks_a_decision(job: Job, shown: ShownJob) -> bool:
    """Return whether the replay lacks something that this verdict has, which may be older than the journal's end."""
    if job.attempt < shown.attempt or any(incident.id > len(job.incidents) for incident in shown.incidents):
        return True
    if job.attempt > shown.attempt or not shown.attempts or job.latest_attempt is None:
        return False
    stored_attempt = shown.attempts[-1]
    # Once a restart has been decided, a job can fail only in another attempt.
    was_to_restart = shown.state is JobState.RECOVERING and stored_attempt.outcome is not None
    has_other_quarantine = job.latest_attempt.quarantined != stored_attempt.quarantined
    return has_other_quarantine or (was_to_restart and job.state is JobState.FAILED)


def _find_last_state(facts: JournalFacts, shown: ShownJob | None) -> JobState:
    """Return the state of a job without a final verdict. `shown` is a verdict that has the highest attempt."""
    if shown is not None and shown.attempts and shown.attempts[-1].outcome is not None:
        return JobState.PENDING if _was_resumed_since(shown, facts) else JobState.RECOVERING

    attempt = facts.attempts.get(facts.highest_attempt if shown is None else shown.attempt)
    if attempt is None:
        return JobState.STARTING
    if attempt.has_succeeded:
        was_resumed = facts.resumed_at is not None and facts.resumed_at > attempt.last_at
        return JobState.PENDING if was_resumed else JobState.SUCCEEDED
    # The attempt counts as alive, so that the next one waits until its nodes have reported it gone or are lost.
    return JobState.STARTING if attempt.start is None else JobState.RUNNING
