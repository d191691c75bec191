"""Carries out a request to resume a job, which may come with a changed job file or another starting point."""

from msgspec.structs import replace

from zrun.decisions.events import Command
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.losses import repeat_lifted_step, roll_back
from zrun.decisions.job.membership import relocation
from zrun.decisions.job.moved import handle_move
from zrun.decisions.job.recovery.bad_data import quarantine_suspect_data
from zrun.decisions.job.state import BudgetUsage
from zrun.decisions.job.stop import restart_gracefully
from zrun.decisions.transitions import TRAINING, Stage
from zrun.spec.job import JobSpec, spec_from_dict, spec_to_dict


def resume(context: EventContext, command: Command, who: str) -> None:
    """Resume a finished job, or apply a changed job file to an unfinished job from its next attempt on.

    `who` is appended to the messages, and names the sender of the command.
    """
    job = context.job
    handle_move(context, command)
    old_spec = context.spec
    has_new_spec = _update_spec(context, command)
    has_rollback = roll_back(context, command)
    if not (job.has_ended or has_new_spec or has_rollback):
        context.record("command-ignored", what="resume", why=f"the job is still active: {job.state}")
        return

    # The same command on another host changes nothing for an attempt, which is lost with the old host or has survived.
    if job.stage in TRAINING and not has_rollback and _has_only_moved(context, old_spec):
        return

    _set_starting_point(context, command, old_spec)
    # A resume gives another chance to the nodes that the job has been avoiding.
    for node in job.nodes.values():
        node.unfit = node.excluded = ""
    if job.stage in TRAINING:
        restart_gracefully(context, context.spec.stop_grace_s, f"the job was changed{who}")
    elif job.has_ended:
        _reopen(context, who)


def _has_only_moved(context: EventContext, old_spec: JobSpec) -> bool:
    """Return whether the job differs from `old_spec` only in the machine on which its command was given."""
    old = old_spec.torchrun
    new = context.spec.torchrun
    if old is None or new is None or old.host == new.host:
        return False
    return replace(context.spec, torchrun=replace(new, host=old.host, address=old.address)) == old_spec


def _set_starting_point(context: EventContext, command: Command, old_spec: JobSpec) -> None:
    """Decide where the next attempt resumes from. `old_spec` is the job file that applied until this command."""
    job = context.job
    # This is "auto", "never" or a checkpoint's path, or "" if the user has asked for no new starting point.
    begin_from = _resume_from(context.spec, old_spec, command)
    # If zrun has skipped a step for bad data, and the cause was a bug, go back before that step.
    repeat_lifted_step(context, has_other_start=(begin_from or job.resume) != "auto")
    if begin_from or job.has_ended:
        # The requested starting point stays in effect until this launch commits a checkpoint.
        job.resume = begin_from or job.resume
        job.launched_after = job.attempt  # the attempts so far now belong to earlier launches
    if begin_from and begin_from != "auto":
        # The user goes back on purpose. Reset the highest step reached, so that the repeated steps count as progress.
        job.best_step = next((saved.step for saved in job.checkpoints if saved.path == begin_from), 0)


def _reopen(context: EventContext, who: str) -> None:
    """Have a job that has ended wait for nodes again, with full restart budgets."""
    job = context.job
    job.spent = BudgetUsage()
    quarantine_suspect_data(context)
    relocation.end(job)
    job.timed_out = False
    job.ended_at = None
    context.transition(Stage.WAITING, f"resume requested{who}")


def _update_spec(context: EventContext, command: Command) -> bool:
    """Adopt the job file that came with a resume, and return whether it differs."""
    requested = command.options.get("spec")
    spec = spec_from_dict(requested) if isinstance(requested, dict) else context.spec
    old_spec = context.spec
    if spec == old_spec:
        return False

    old_fields = spec_to_dict(old_spec)
    new_fields = spec_to_dict(spec)
    context.job.spec = spec
    if spec.setup != old_spec.setup:
        context.job.setup_done.clear()
    context.record("job-changed", fields=[name for name, value in new_fields.items() if value != old_fields.get(name)])
    return True


def _resume_from(spec: JobSpec, old_spec: JobSpec, command: Command) -> str:
    """Return the newly requested starting point, or "".

    The job file's `checkpoint.resume` counts only if it has changed. Otherwise each resume would go back to the
    checkpoint from which the job was first launched.
    """
    requested = command.options.get("resume")
    if isinstance(requested, str):
        return requested
    return spec.checkpoint.resume if spec.checkpoint.resume != old_spec.checkpoint.resume else ""
