"""Follows an attempt that start.py has ordered, for as long as nothing fails.

machine.py calls these functions in turn:

1. `track_setup` follows the job's setup commands on the nodes.
2. `handle_attempt_started` records where the ranks have resumed, and closes the incident of the previous fault.
3. `handle_suspension` follows a scheduler or debugger that pauses the ranks.
4. `finish_if_done` ends the job once all nodes have finished.
"""

from functools import partial

from zrun.core.batches.batch_id import any_batch_at
from zrun.core.diagnosis.risk_consequences import consequence_of
from zrun.core.diagnosis.risks import WEIGHTS_DIFFER, describe_checks
from zrun.core.states import ReasonCode
from zrun.decisions.events import AttemptStarted, CheckpointsPruned, Suspended
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership import relocation
from zrun.decisions.job.membership.nodes import all_members_satisfy, is_member, members
from zrun.decisions.job.progress import adopt_checkpoint, handle_pruned, record_progress, record_step
from zrun.decisions.job.recovery.lost_work import correct_cost, record_cost_of_stop, record_recovery
from zrun.decisions.job.recovery.script_saves import has_resumed_at_unknown_step
from zrun.decisions.job.state import AttemptRecord, Job, Member
from zrun.decisions.transitions import TRAINING, Stage
from zrun.wire.report import Doing

AT_UNKNOWN_STEP = "resumed at an unknown step; its steps are counted from 1"
_IN_MEMORY = {"memory": " from memory", "peer": " from the memory of other nodes"}
"""Message suffixes for a resume from a snapshot, by where that was kept."""


def track_setup(context: EventContext, node: Member) -> None:
    """Keep the job in SETUP while any node runs the setup commands."""
    job = context.job
    if job.latest_attempt is None or node.attempt != job.attempt:
        return
    # The node is past its setup commands. Later attempts skip them, unless its agent has restarted.
    if node.doing in {Doing.STARTING, Doing.RUNNING, Doing.FINISHED} and job.stage in TRAINING:
        job.setup_done[node.name] = node.boot
    if job.stage is Stage.STARTING and node.doing is Doing.SETUP and is_member(job, node.name):
        names = ", ".join(member.name for member in members(job) if _is_in_setup(job, member))
        context.transition(Stage.SETUP, f"running setup commands on {names}")
    elif job.stage is Stage.SETUP and _has_finished_setup(job):
        context.transition(Stage.STARTING, f"attempt {job.attempt}: setup finished, starting workers")


def _has_finished_setup(job: Job) -> bool:
    return all_members_satisfy(job, "set up", lambda member: not _is_in_setup(job, member))


def _is_in_setup(job: Job, node: Member) -> bool:
    return node.attempt == job.attempt and node.doing is Doing.SETUP


def handle_attempt_started(context: EventContext, event: AttemptStarted) -> None:
    """Move to RUNNING and close the previous incident, now that the attempt has started.

    The event may come again for the same attempt. A script with slow imports, for example, gets two:

    1. `first_step=0`: the ranks are alive, but show no steps. The job becomes RUNNING, and the incident is closed.
    2. `first_step=101, resumed_step=100`: they have resumed and taken a step after all. This is a *correction*, which
       rewrites the attempt's record and the cost of the closed incident.
    """
    job = context.job
    current = job.latest_attempt
    if current is None or event.attempt != current.number:
        return

    # A repeated event is ignored unless it brings the first step or the resumed step, which the earlier one lacked.
    brings_first_step = current.first_step == 0 and event.first_step != 0
    brings_resumed_step = current.resumed_step is None and bool(event.resumed_step)
    is_correction = current.started_at is not None
    if is_correction and not (brings_first_step or brings_resumed_step):
        return

    current.started_at = context.now
    record_start(current, event)
    if job.relocation is not None and current.number > job.relocation.attempt:
        relocation.end(job)
    _forget_skipped_checkpoints(context, current)
    _credit_previous_attempt(context, current)
    adopt_checkpoint(context, current)
    record_cost_of_stop(context, current)
    for skipped in event.skipped:
        context.record("checkpoint-passed-over", attempt=current.number, **skipped)

    origin, code = _describe_origin(job, current, event)
    if is_correction:
        correct_cost(context, current, origin, code)
    if job.stage not in {Stage.STARTING, Stage.SETUP}:
        return  # the job is running already, or has moved on, as to a stop
    record_recovery(context, origin)
    context.transition(Stage.RUNNING, f"attempt {current.number} {origin}", code)


def record_start(current: AttemptRecord, event: AttemptStarted) -> None:
    """Copy what the ranks have reported of their start to the attempt's record."""
    current.first_step = event.first_step
    current.last_step = max(current.last_step or 0, event.first_step)
    current.resumed_step = event.resumed_step
    current.resumed_from = event.resumed_from
    current.restore_s = event.restore_s
    current.first_step_s = event.first_step_s
    # The tier is where the state came from. An attempt that starts from the beginning has none.
    tier = event.resumed_tier if event.resumed_tier in _IN_MEMORY else "disk"
    current.resumed_tier = tier if tier in _IN_MEMORY or event.resumed_step else None
    current.skipped = list(event.skipped)  # the checkpoints that could not be resumed from

    current.resume_verified = event.verified
    weights = {} if event.verified is None else {"weights": event.verified}
    # Such as {"weights": True, "data": False}. A result that was recorded before this event takes precedence.
    current.resume_checks = weights | dict.fromkeys(event.agreed, True) | current.resume_checks


def _describe_origin(job: Job, current: AttemptRecord, event: AttemptStarted) -> tuple[str, ReasonCode | None]:
    """Say where the attempt has started, in words that follow "attempt 2", such as "resumed at step 100"."""
    if event.resumed_step:
        previous = job.attempts[-2] if len(job.attempts) > 1 else current
        follows_clean_stop = (
            previous is not current
            and previous.outcome != "fault"
            and previous.highest_completed_step == event.resumed_step
        )
        checks = describe_checks(current.resume_checks, after_clean_stop=follows_clean_stop)
        return f"resumed at step {event.resumed_step}{_IN_MEMORY.get(event.resumed_tier, '')}{checks}", None
    if not event.first_step and current.delegated:  # a rank has left its work to other processes
        return "is running; its steps are not watched", None
    if event.first_step and has_resumed_at_unknown_step(current):
        return AT_UNKNOWN_STEP, None

    origin = f"began at step {event.first_step}" if event.first_step else "is running; no step seen yet"
    # The first step is one that zrun leaves out because of bad data.
    if any_batch_at(event.first_step) in current.quarantined:
        return f"{origin} and skipped it", None
    return origin, ReasonCode.BEGAN if event.first_step else ReasonCode.NO_STEP_SEEN


def _forget_skipped_checkpoints(context: EventContext, current: AttemptRecord) -> None:
    """A checkpoint that could not be resumed from no longer counts, unless this attempt has already replaced it."""
    job = context.job
    paths = {skipped.get("path") for skipped in current.skipped}
    job.checkpoints = [
        checkpoint
        for checkpoint in job.checkpoints
        if checkpoint.path not in paths or checkpoint.attempt >= current.number
    ]


def _credit_previous_attempt(context: EventContext, current: AttemptRecord) -> None:
    """Credit the previous attempt with a checkpoint that it saved while no coordinator was running.

    If this attempt resumes from step 200, and the journal knows only of step 150, the previous attempt has reached 200.
    This one then makes progress only beyond step 200, which `best_before` records.
    """
    earlier = [attempt for attempt in context.job.attempts if attempt.number < current.number]
    step = current.resumed_step or 0
    # A checkpoint that the user has chosen says nothing about how far the previous attempt got.
    resumes_from_newest = current.resume == "auto" and current.rollback_step is None
    if earlier and resumes_from_newest and step > max(attempt.completed for attempt in earlier):
        record_step(earlier[-1], step)
        record_progress(context, step)
        current.best_before = max(current.best_before, step)


def handle_suspension(context: EventContext, event: Suspended) -> None:
    """Enter or leave SUSPENDED. An external suspension of all ranks is never a hang."""
    job = context.job
    if event.attempt != job.attempt or job.latest_attempt is None:
        return
    if event.stopped and job.stage in TRAINING and job.stage is not Stage.SUSPENDED:
        incident = job.open_incident
        if incident is not None and incident.attempt == job.attempt:
            context.close_incident("not a hang: all ranks were suspended externally")
        # These timers would end the attempt as hung.
        context.cancel_timers("patience", "busy")
        context.transition(Stage.SUSPENDED, "all ranks were suspended externally (by a scheduler or debugger)")
    elif not event.stopped and job.stage is Stage.SUSPENDED:
        began = job.latest_attempt.started_at is not None
        if began:
            record_recovery(context, "is running again")
        context.transition(Stage.RUNNING if began else Stage.STARTING, f"attempt {job.attempt} is running again")


def finish_if_done(context: EventContext) -> None:
    """Move to SUCCEEDED once every node of the attempt has finished."""
    job = context.job
    current = job.latest_attempt
    if current is None or job.stage not in TRAINING:
        return  # no attempt is under way
    if have_all_finished(job):
        succeed(context, current)


def have_all_finished(job: Job) -> bool:
    return all_members_satisfy(job, "done", partial(_has_finished, job))


def succeed(context: EventContext, current: AttemptRecord) -> None:
    """End the job as SUCCEEDED."""
    job = context.job
    current.outcome = "finished"
    current.ended_at = context.now
    current.down = True
    record_recovery(context, "finished")
    # After a success, the nodes delete the checkpoints that zrun has kept only as a cache. Drop them from the list now.
    disposable_steps = [step for node in members(job) for step in node.disposable]
    handle_pruned(context, CheckpointsPruned(current.number, disposable_steps))

    only_resumed = current.resumed_step and current.completed <= current.resumed_step  # its training was already over
    last_step = current.resumed_step if only_resumed else current.last_step
    step = f" at step {last_step}" if last_step else ""
    warnings = [text for node in members(job) for text in node.warned]
    # A warning names a rank that the agent had to terminate after its script's end, so it did not end "by itself".
    ended = "every rank's script ended with code 0" if warnings else "every rank ended by itself with code 0"
    remarks = [*_describe_early_end(job, current), *warnings, *_describe_failed_saves(job)]
    context.finish(Stage.SUCCEEDED, "; ".join([*_describe_other_weights(job), f"{ended}{step}", *remarks]))


def _describe_other_weights(job: Job) -> list[str]:
    """Name the job's first resume with other weights, after which its success may be worth nothing."""
    findings = [f"{consequence_of(risk.code)}: {risk.what}" for risk in job.resume_risks if risk.code == WEIGHTS_DIFFER]
    return findings[:1]


def _describe_early_end(job: Job, current: AttemptRecord) -> list[str]:
    """Warn if a resumed attempt has ended below a step that the job had passed, other than one that was rolled back."""
    resumed_step = current.resumed_step or (current.restored[0] if current.restored else 0)
    if resumed_step:
        final_step = max(resumed_step, current.last_step or 0)
        ending = f"ended at step {final_step}"
    elif not current.last_step and current.were_steps_observable and job.script_save and not job.checkpoints:
        # An unedited loop reports its resume only with its first step.
        final_step = job.script_save.save.step
        ending = f"took no step, and the last save that zrun saw finish is of step {final_step}"
    else:
        return []  # its steps are counted from 1, whatever it has loaded

    if final_step >= current.best_before:
        return []
    passed = f"the job had passed step {current.best_before}, but attempt {current.number} {ending}"
    return [f"warning: {passed}, so the training may be incomplete: check how the script counts steps after a resume"]


def _describe_failed_saves(job: Job) -> list[str]:
    """Describe this launch's failed saves, which matter even if the job succeeds."""
    failed = [failure for failure in job.save_failures if failure["attempt"] > job.launched_after]
    if not failed:
        return []
    newest = max((checkpoint.step for checkpoint in job.checkpoints), default=None)
    checkpoint = f"newest checkpoint is step {newest}" if newest is not None else "there is no checkpoint"
    many = "1 save" if len(failed) == 1 else f"{len(failed)} saves"
    return [f"{many} failed ({failed[-1]['error'][:200]}), {checkpoint}"]


def _has_finished(job: Job, node: Member) -> bool:
    return node.doing is Doing.FINISHED and node.attempt == job.attempt
