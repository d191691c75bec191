"""Builds the event `FactsRestored` from a job's journal and its verdict. replay.py decides when one is needed."""

from dataclasses import asdict
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from zrun.core.errors import Exit
from zrun.core.states import JobState
from zrun.core.storage.path import parse_location
from zrun.decisions.events import CheckpointCommitted, FactsRestored, StoredAttempt, StoredIncident, StoredNode
from zrun.decisions.job.state import Job
from zrun.decisions.views.checkpoints import MAX_CHECKPOINTS
from zrun.migrations.journal_facts import JournalFacts, ReportedAttempt
from zrun.migrations.verdict_facts import ShownAttempt, ShownJob

_UNFINISHED_REASON = "taken over from an earlier release of zrun"
_SUCCEEDED_REASON = "every rank ended by itself with code 0"


def build_final_restoration(job: Job, facts: JournalFacts, shown: ShownJob, verdict: dict[str, Any]) -> FactsRestored:
    """Return the event that has the replayed `job` end as its verdict says."""
    event = build_restoration(job, shown.state, facts, shown, verdict)
    return replace(
        event,
        reason=shown.reason,
        reason_code=shown.reason_code,
        timed_out=shown.exit_code == Exit.TIMED_OUT,
        attempts=[attempt for attempt in event.attempts if attempt.number <= shown.attempt],
        checkpoints=_list_checkpoints(job, facts, shown),
    )


def build_restoration(
    job: Job, state: JobState, facts: JournalFacts, shown: ShownJob | None, verdict: dict[str, Any]
) -> FactsRestored:
    """Return the event that puts the replayed `job` into `state`. `shown` has the decoded keys of `verdict`."""
    return FactsRestored(
        state=state,
        reason=_SUCCEEDED_REASON if state is JobState.SUCCEEDED else _UNFINISHED_REASON,
        reason_code=None,
        timed_out=False,
        attempts=_list_attempts(job, facts, shown, verdict),
        incidents=None if shown is None else _list_incidents(shown, verdict),
        checkpoints=_complete_checkpoints(job, facts),
        quarantined=None if shown is None else shown.quarantined,
        skipped_data={} if shown is None else shown.skipped_data,
        resume=facts.resume,
        fresh=facts.fresh,
        rollback_step=facts.rollback_step,
        launched_after=facts.launched_after,
    )


def _list_attempts(
    job: Job, facts: JournalFacts, shown: ShownJob | None, verdict: dict[str, Any]
) -> list[StoredAttempt]:
    attempts = {number: _from_reports(number, reported) for number, reported in facts.attempts.items()}
    if shown is not None:
        # The newest incident of an attempt is the one that has ended it.
        incidents = {incident.attempt: incident.id for incident in shown.incidents if not incident.suspicion}
        for stored, view in zip(shown.attempts, verdict["attempts"], strict=True):
            reported = attempts.get(stored.attempt)
            attempts[stored.attempt] = _with_verdict(job, reported, stored, incidents.get(stored.attempt), view)
    return [attempts[number] for number in sorted(attempts)]


def _from_reports(number: int, reported: ReportedAttempt) -> StoredAttempt:
    return StoredAttempt(
        number=number,
        nodes=[StoredNode(name, report.boot, report.ranks) for name, report in reported.reports.items()],
        ordered_at=reported.first_at,
        ended_at=reported.last_at,
        outcome="finished" if reported.has_succeeded else None,
        start=reported.start,
        completed=reported.completed,
        protection=reported.protection,
        risks=reported.risks,
    )


def _with_verdict(
    job: Job, reported: StoredAttempt | None, stored: ShownAttempt, incident: int | None, view: dict[str, Any]
) -> StoredAttempt:
    """Complete the nodes' reports of an attempt. There are none if no node has acknowledged its order."""
    attempt = reported or StoredAttempt(stored.attempt, [], stored.ordered_at_s, stored.ordered_at_s)
    nodes = {name: StoredNode(name, node.boot) for name, node in job.nodes.items()}
    nodes |= {node.name: node for node in attempt.nodes}
    in_rank_order = [nodes.get(name) or StoredNode(name, "") for name in stored.nodes]
    attempt = replace(attempt, nodes=in_rank_order, ordered_at=stored.ordered_at_s)
    if stored.outcome is None:
        return attempt
    return replace(
        attempt,
        outcome=stored.own_outcome,
        ended_at=stored.ended_at_s or attempt.ended_at,
        incident=incident,
        view=view,
    )


def _list_incidents(shown: ShownJob, verdict: dict[str, Any]) -> list[StoredIncident]:
    return [
        StoredIncident(
            number=incident.id,
            attempt=incident.attempt,
            fault=incident.fault,
            suspicion=incident.suspicion,
            headline=incident.headline,
            opened_at=incident.opened_at_s,
            closed_at=incident.closed_at_s,
            view=view,
        )
        for incident, view in zip(shown.incidents, verdict["incidents"], strict=True)
    ]


def _complete_checkpoints(job: Job, facts: JournalFacts) -> list[CheckpointCommitted]:
    """A replay records every save of the ranks, but a written snapshot only if it has ordered that write too."""
    checkpoints = [CheckpointCommitted(**asdict(saved)) for saved in job.checkpoints]
    written = facts.written_snapshot
    if written is None or any((saved.attempt, saved.step) == (written.attempt, written.step) for saved in checkpoints):
        return checkpoints
    path = facts.checkpoint_paths[written.attempt, written.step]
    return [*checkpoints, CheckpointCommitted(written.attempt, written.step, written.batch, path, written.bytes)]


def _list_checkpoints(job: Job, facts: JournalFacts, shown: ShownJob) -> list[CheckpointCommitted]:
    assert job.spec is not None
    directory = parse_location(job.spec.checkpoint.dir, Path(job.run_dir))
    listed = [
        CheckpointCommitted(
            attempt=saved.attempt,
            step=saved.step,
            batch=saved.batch or "",
            path=facts.checkpoint_paths.get((saved.attempt, saved.step)) or str(directory / saved.name),
            bytes=saved.bytes,
            seconds=saved.seconds or 0.0,
            tier=saved.tier,
            blocked_s=saved.blocked_s,
        )
        for saved in shown.checkpoints
    ]
    if len(listed) < MAX_CHECKPOINTS:
        return listed

    # A verdict lists only the newest checkpoints, so the replay supplies the older ones.
    older = [
        CheckpointCommitted(**asdict(saved))
        for saved in job.checkpoints
        if (saved.attempt, saved.step) < (listed[0].attempt, listed[0].step)
    ]
    return [*older, *listed]
