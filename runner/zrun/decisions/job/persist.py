"""Has the newest snapshot written to disk when a job may lose its nodes, because the memory goes with them.

All nodes that hold a snapshot newer than every checkpoint get the order, and divide the work among themselves. The
first success is the result. The write has failed only once no node can succeed any more.

- Every end but success passes through `end_job_after_persisting`. The job waits in PERSISTING, and then ends as was
  decided, whatever the outcome. The wait ends early at `zrun stop --now`, and at the deadline of a preemption.
- A job that lacks a node writes while it waits for one. Its next attempt does not wait for that write.
- A stopping job may begin the write before its ranks have gone. The nodes report its result only when they are asked.

`_order_write` numbers the request and names its writers, and orders.py tells them. Each answers with a `Persisted`,
whose `step` is 0 unless a checkpoint was written. machine.py calls `take_result` or `advance_persisting` after every
event.
"""

from dataclasses import replace
from typing import Final

from msgspec.structs import replace as replace_fields

from zrun.core.strings.formatting import format_list
from zrun.decisions.events import CheckpointCommitted, CheckpointsPruned
from zrun.decisions.final_save import write_limit_s
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership.nodes import members
from zrun.decisions.job.membership.silence import RECONNECT_S
from zrun.decisions.job.progress import handle_checkpoint, handle_pruned
from zrun.decisions.job.recovery.late_errors import account_for_changed_files
from zrun.decisions.job.replaced_saves import record_replaced_save
from zrun.decisions.job.state import Conclusion, Job, Member, SnapshotWrite
from zrun.decisions.transitions import Stage
from zrun.wire.order import End
from zrun.wire.report import Persisted

DEADLINE: Final = "persist"
"""The timer that limits the whole write. It is cut to `job.gone_by`, the end of a preemption's grace period."""
WRITER_ABSENT: Final = "persist-writer"
"""The timer that runs while none of the awaited writers can be reached."""


def end_job_after_persisting(context: EventContext, conclusion: Conclusion, *, at_once: bool = False) -> None:
    """End the job, after its snapshot has been written unless it must end `at_once`. No rank may be alive."""
    job = context.job
    conclusion = replace(conclusion, remarks=(*conclusion.remarks, *account_for_changed_files(job)))
    holders = _find_holders(job)
    is_late = job.gone_by is not None and context.now >= job.gone_by
    # Skip the write if there is no time, if no node has a snapshot to write, or if no resume would use that snapshot.
    if at_once or is_late or not holders or _is_state_refused(job):
        job.snapshot_write = None
        context.finish(conclusion.stage, conclusion.reason(), conclusion.reason_code)
        return

    # `write_while_waiting` may have ordered a write already. Order another only if that one gave no checkpoint.
    write = _current_write(job)
    if write is None or (write.result is not None and not write.result.step):
        _order_write(job, holders)
    job.persisting = conclusion
    job.pending_stop = None
    job.timers.clear()
    size = sum(node.snapshot.bytes for node in holders if node.snapshot is not None)
    context.set_timer(DEADLINE, write_limit_s(size))
    reason = f"{conclusion.cause}; writing the newest snapshot to disk"
    context.transition(Stage.PERSISTING, reason, conclusion.reason_code)


def write_while_waiting(context: EventContext) -> None:
    """Order one write of the snapshot while no attempt can start for lack of nodes."""
    job = context.job
    if _current_write(job) is not None:  # an earlier event of this wait has ordered it
        return
    if _is_state_refused(job):  # no resume would use the snapshot
        return
    # Write only before a retry. After `zrun resume`, the snapshot may hold steps that the user wants to discard.
    if job.stage is Stage.RETRYING and job.rollback_step is None and (holders := _find_holders(job)):
        _order_write(job, holders)


def should_write_early(job: Job) -> bool:
    """Return whether the nodes of a stopping job should begin the write before their ranks have gone."""
    request = job.pending_stop
    if request is None or request.by_force or job.latest_attempt is None:
        return False
    is_save_given_up = job.stage is Stage.STOPPING and request.how is End.KILL
    return (is_save_given_up or job.latest_attempt.is_save_far_off) and not _is_state_refused(job)


def _order_write(job: Job, holders: list[Member]) -> None:
    job.persist_requests += 1
    job.snapshot_write = SnapshotWrite(job.attempt, {node.name: node.boot for node in holders})


def _current_write(job: Job) -> SnapshotWrite | None:
    """Return the write that was ordered after the latest attempt, if any."""
    write = job.snapshot_write
    if write is None or write.attempt != job.attempt:
        return None
    return write


def is_writing(job: Job) -> bool:
    write = _current_write(job)
    return write is not None and write.result is None


def is_writer(job: Job, node: Member) -> bool:
    """Return whether the node has the order to write."""
    write = _current_write(job)
    # `boot` identifies one start of the node's agent. An agent that has restarted since does not have the order.
    return write is not None and write.writers.get(node.name) == node.boot


def _is_reachable(node: Member) -> bool:
    """Return whether the node has reported to this coordinator (`fresh`), still has its lease, and is connected."""
    return node.fresh and not node.silent and not node.gone


def _find_holders(job: Job) -> list[Member]:
    """Return the reachable nodes with a snapshot that no checkpoint covers, in node rank order."""
    saved = job.newest_checkpoint
    checkpoint_step = saved.step if saved is not None else 0
    reachable = filter(_is_reachable, members(job))
    return [node for node in reachable if node.snapshot is not None and node.snapshot.step > checkpoint_step]


def _is_state_refused(job: Job) -> bool:
    """Return whether zrun has refused to resume from its own saved state, and no later attempt has saved anew."""
    for attempt in reversed(job.attempts):
        if attempt.state_refused:
            return True
        if attempt.protection is not None and attempt.protection.saver == "zrun":
            return False  # zrun was saving the state in this attempt, so an earlier refusal no longer matters
    return False


def _answer_of(job: Job, node: Member) -> Persisted | None:
    """Return a writer's answer, an error if it can no longer give one, or None while it is awaited."""
    if node.persisted is not None and node.persisted.request == job.persist_requests:
        return node.persisted

    # No answer will come if the node's agent has restarted, if a scheduler has killed all its processes (`fenced`), or
    # if it has disconnected after announcing its shutdown.
    has_left = bool(node.gone) and node.leaving_in_s is not None
    if not is_writer(job, node) or node.fenced or has_left:
        return Persisted(job.persist_requests, error=f"the memory of {node.name} was lost")
    return None


def _awaited_writers(job: Job) -> list[Member]:
    assert job.snapshot_write is not None
    writers = [job.nodes[name] for name in job.snapshot_write.writers]
    return [node for node in writers if _answer_of(job, node) is None]


def take_result(context: EventContext) -> Persisted | None:
    """Return the result of the current write once there is one, and record it the first time."""
    job = context.job
    write = _current_write(job)
    if write is None:
        return None
    if write.result is not None:
        return write.result

    answers = [answer for name in write.writers if (answer := _answer_of(job, job.nodes[name])) is not None]
    # The best answer is a written checkpoint, then "a checkpoint was already as new", and last an error.
    result = max(answers, key=lambda answer: (answer.step, not answer.error), default=None)
    # Without a written checkpoint, wait for the remaining writers, one of which may still succeed.
    if result is None or (not result.step and len(answers) < len(write.writers)):
        return None

    if pruned := sorted({step for answer in answers for step in answer.pruned}):
        result = replace_fields(result, pruned=tuple(pruned))
        context.record("milestones-deleted", steps=pruned)
        handle_pruned(context, CheckpointsPruned(job.attempt, pruned))
    for answer in answers:
        for news in answer.deleted_copies:
            record_replaced_save(job, news)
    job.snapshot_write = replace(write, result=result)
    if result.step:
        saved = CheckpointCommitted(
            result.attempt, result.step, result.batch, result.path, result.bytes, result.seconds
        )
        handle_checkpoint(context, saved)
    elif result.error:
        context.record("persist-failed", error=result.error)
    return result


def advance_persisting(context: EventContext) -> None:
    """End the job once the writers have answered, or can no longer be waited for."""
    job = context.job
    if (result := take_result(context)) is not None:
        _finish(context, result)
        return

    if any(map(_is_reachable, _awaited_writers(job))):
        context.cancel_timers(WRITER_ABSENT)
    elif WRITER_ABSENT not in job.timers:
        context.set_timer(WRITER_ABSENT, RECONNECT_S + context.spec.restart.lease_s)
    # A preemption may come during the write, and bring the deadline forward.
    if job.gone_by is not None:
        context.set_timer_at(DEADLINE, min(job.timers[DEADLINE], max(job.gone_by, context.now)))


def handle_timer(context: EventContext, name: str) -> None:
    if name == DEADLINE:
        abandon_snapshot_write(context, "the time for it ran out")
        return
    absent = ", ".join(node.name for node in _awaited_writers(context.job))
    abandon_snapshot_write(context, f"{absent or 'a node'} did not answer")


def abandon_snapshot_write(context: EventContext, why: str) -> None:
    context.record("persist-failed", error=why)
    _finish(context, Persisted(context.job.persist_requests, error=why))


def _finish(context: EventContext, result: Persisted) -> None:
    job = context.job
    conclusion = job.persisting
    assert conclusion is not None
    job.persisting = None
    job.snapshot_write = None

    if result.step:
        written = f"the snapshot of step {result.step} was written to disk"
        # `conclusion.saves` is the clause of the reason that describes the checkpoints, and is now out of date. A
        # failure's reason has no such clause and gets none, because its verdict has a row for what was saved.
        saves = f"no final checkpoint was saved, but {written}" if conclusion.saves else ""
        reason = conclusion.reason(saves)
    elif result.error:
        reason = f"{conclusion.reason()}; the newest snapshot could not be written to disk: {result.error}"
    else:
        reason = conclusion.reason()
    if result.pruned:
        steps = format_list(result.pruned, 8)
        reason += f"; to make room, zrun deleted the older checkpoints of these steps: {steps}"
    context.finish(conclusion.stage, reason, conclusion.reason_code)
