"""Handles a resume of a job whose run directory lies somewhere else than when the job last ran."""

from dataclasses import replace

import msgspec

from zrun.core.moves import Move
from zrun.decisions.events import Command
from zrun.decisions.job.context import EventContext
from zrun.spec.job import spec_from_dict


def handle_move(context: EventContext, command: Command) -> None:
    """Translate the paths that the job remembers, if the resume has the option `moved`."""
    if "moved" not in command.options:
        return
    job = context.job
    move = Move(**command.options["moved"])
    context.record("moved", old=move.old, new=move.new)

    job.run_dir = move.apply(job.run_dir)
    job.resume = move.apply(job.resume)
    job.script_origin = move.apply(job.script_origin)
    job.checkpoints = [replace(saved, path=move.apply(saved.path)) for saved in job.checkpoints]
    if job.script_save is not None:
        save = msgspec.structs.replace(job.script_save.save, path=move.apply(job.script_save.save.path))
        job.script_save = msgspec.structs.replace(job.script_save, save=save)

    # A changed `checkpoint.resume` would send the job back to that checkpoint. One that has only moved must not.
    spec = context.spec
    starting_point = move.apply(spec.checkpoint.resume)
    if "spec" in command.options and spec_from_dict(command.options["spec"]).checkpoint.resume == starting_point:
        checkpoint = msgspec.structs.replace(spec.checkpoint, resume=starting_point)
        job.spec = msgspec.structs.replace(spec, checkpoint=checkpoint)
