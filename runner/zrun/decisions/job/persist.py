"""Has the newest snapshot written to disk before a job ends without success, because the memory goes with the job.

Every such end passes through `conclude`. If a node holds a snapshot that is newer than every checkpoint, the job waits
in PERSISTING while that node writes it, with the parts that the others hold. The job then ends as was decided, whatever
the outcome. The wait ends early if the writer is lost, at `zrun stop --now`, and at the deadline of a preemption.
"""

from typing import Final

from zrun.decisions.events import CheckpointCommitted
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership.nodes import RECONNECT_S, members
from zrun.decisions.job.start import handle_checkpoint
from zrun.decisions.job.state import Conclusion, Job, Member, Persisting
from zrun.decisions.policy import Policy
from zrun.decisions.transitions import Stage
from zrun.wire.report import Persisted

DEADLINE: Final = "persist"
WRITER_ABSENT: Final = "persist-writer"
_STARTUP_S: Final = 600.0
_BYTES_PER_S: Final = 20e6
"""Storage that is slower than this counts as stalled."""


def conclude(context: EventContext, conclusion: Conclusion, *, at_once: bool = False) -> None:
    """End the job, after its snapshot has been written unless it must end `at_once`. No rank may be alive."""
    job = context.job
    holders = _find_holders(job)
    is_late = job.gone_by is not None and context.now >= job.gone_by
    if at_once or is_late or not holders or (job.policy >= Policy.V6 and _is_state_refused(job)):
        context.finish(conclusion.stage, conclusion.reason())
        return
    job.persist_requests += 1
    job.persisting = Persisting(conclusion, holders[0].name, holders[0].boot)
    job.pending_stop = None
    job.timers.clear()
    size = sum(node.snapshot.bytes for node in holders if node.snapshot is not None)
    context.set_timer(DEADLINE, _STARTUP_S + size / _BYTES_PER_S)
    context.transition(Stage.PERSISTING, f"{conclusion.cause}; writing the newest snapshot to disk")


def _find_holders(job: Job) -> list[Member]:
    """Return the reachable nodes with a snapshot that no checkpoint covers, in node rank order."""
    saved = job.newest_checkpoint
    newest = saved.step if saved is not None else 0
    reachable = [node for node in members(job) if node.fresh and not node.silent and not node.gone]
    return [node for node in reachable if node.snapshot is not None and node.snapshot.step > newest]


def _is_state_refused(job: Job) -> bool:
    """Return whether zrun has refused a captured loop, and no later attempt has saved it again."""
    for attempt in reversed(job.attempts):
        if attempt.state_refused or (attempt.protection is not None and attempt.protection.saver == "zrun"):
            return attempt.state_refused
    return False


def advance_persisting(context: EventContext) -> None:
    """End the job once the writer has answered, or can no longer be waited for."""
    job = context.job
    assert job.persisting is not None
    writer = job.nodes[job.persisting.node]
    has_left = bool(writer.gone) and writer.leaving_in_s is not None
    if writer.persisted is not None and writer.persisted.request == job.persist_requests:
        _finish(context, writer.persisted)
    elif writer.boot != job.persisting.boot or writer.fenced or has_left:
        give_up(context, f"the memory of {writer.name} was lost")
    elif writer.fresh and not writer.silent and not writer.gone:
        context.cancel_timers(WRITER_ABSENT)
    elif WRITER_ABSENT not in job.timers:
        context.set_timer(WRITER_ABSENT, RECONNECT_S + context.spec.restart.lease_s)
    if job.persisting is not None and job.gone_by is not None:
        context.set_timer_at(DEADLINE, min(job.timers[DEADLINE], max(job.gone_by, context.now)))


def handle_timer(context: EventContext, name: str) -> None:
    assert context.job.persisting is not None
    absent = f"{context.job.persisting.node} did not answer"
    give_up(context, absent if name == WRITER_ABSENT else "the time for it ran out")


def give_up(context: EventContext, why: str) -> None:
    _finish(context, Persisted(context.job.persist_requests, error=why))


def _finish(context: EventContext, result: Persisted) -> None:
    job = context.job
    assert job.persisting is not None
    conclusion = job.persisting.conclusion
    job.persisting = None
    if result.step:
        saved = CheckpointCommitted(
            result.attempt, result.step, result.batch, result.path, result.bytes, result.seconds
        )
        handle_checkpoint(context, saved)
        written = f"the snapshot of step {result.step} was written to disk"
        # A failure's reason is left as it is, because the verdict has a row for what was saved.
        saves = conclusion.saves and f"no final checkpoint was saved, but {written}"
        reason = conclusion.reason(saves)
    elif result.error:
        context.record("persist-failed", error=result.error)
        reason = f"{conclusion.reason()}; the newest snapshot could not be written to disk: {result.error}"
    else:
        reason = conclusion.reason()
    context.finish(conclusion.stage, reason)
