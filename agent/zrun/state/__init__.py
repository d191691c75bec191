"""The third layer inside a rank: zrun's own snapshots and checkpoints, for Trainer, Lightning and `Session`.

At the safe point of a step, a saver copies the whole training state to host memory that outlives the rank, and at times
to disk. A restart restores the newest copy, and returns the loaders to their positions.

    session/          Session, for a loop that the script hands to zrun
    resume/           the same for an unedited Trainer or Lightning, through zrun.integrations
    saves/, memory/   the savers of checkpoints and of snapshots, which decide when to save
    components/       captures and restores models, optimizers and generators
    attributes/       the state that a script keeps in the attributes of its objects
    loaders/, data/   the position and the order of the data; Loader
    resize/           carries that position and the schedule over to another global batch
    marks/            the states of streams and datasets, with which the data cursor in loaders/ seeks
    audit/            finds state that a resume would lack
    checkpointer.py   stores a state, through disk/ and snapshot/, which use tensors/
    upgrade.py        converts what earlier releases have saved in another form

It builds on zrun.restart and zrun.watch. Without it, a framework resumes only from its own checkpoints.
"""

from typing import TYPE_CHECKING

from zrun.core import env

if TYPE_CHECKING:
    from zrun.watch.rank.context import RankContext


def install(rank: "RankContext") -> None:
    """Set ZRUN_RESUME_STEP from the newest checkpoint, without verifying it. The hook table installs the rest."""
    from zrun.core.storage.path import parse_location
    from zrun.formats.checkpoint.directory import newest_step

    directory = env.get(env.CHECKPOINT_DIR)
    resume = rank.settings.resume
    if not directory or resume == "never":
        return
    # Any `resume` but "auto" is a location to start from. Then, as with --fresh, only this job's own checkpoints count
    # in the directory.
    job = env.get(env.JOB) if rank.settings.fresh or resume != "auto" else None
    step = newest_step(parse_location(directory), job, reader=env.get(env.JOB))
    if step is None and resume != "auto":
        step = newest_step(parse_location(resume), reader=env.get(env.JOB))
    env.put(env.RESUME_STEP, str(step or 0))
