"""The second layer inside a rank: protects the script's own checkpoints, resumes from them, and replaces bad samples.

It stores no training state itself. It follows the files that the script or its framework saves, keeps a restart from
destroying them, hands the newest complete one to the next attempt, and checks that the resume was right.

    script_saves/    follows the script's saves, and hands one over after a restart; start with tracker.py
                     earlier_output/ in it gets a restart past a set-up that refuses the job's output folder
    resume/          chooses what a training of Trainer or Lightning resumes from
    saves/           has a program write its own checkpoint for a stop or a request
    verify/          compares a resumed attempt with the record of the earlier one
    models/          finds the parameters, buffers and optimizers to compare
    trackers/        continues the runs of W&B, MLflow and TensorBoard
    loader_signals/  keeps a scheduler's SIGTERM from a loader's workers, so that the ranks reach their save
    set_up_files/    keeps a restarted rank from using what rank 0 has published for an earlier attempt
    inputs/          records the files that the job uses, and keeps an automatic restart from running edited ones
    drill/           a rank's part in `zrun drill`
    bad_samples.py   reads another sample in the place of one that keeps raising; substitutes.py chooses it
    losses.py        applies `data.on_bad_loss`

It builds on zrun.watch. Without it, a restart runs the script from its first line, with its own arguments.
"""

from functools import partial
from types import ModuleType
from typing import TYPE_CHECKING

from zrun.core import env

if TYPE_CHECKING:
    from zrun.watch.rank.context import RankContext


def install(rank: "RankContext") -> None:
    """Take part in the script's start and end. The hook table installs the rest."""
    from zrun.restart.inputs.edits import edits_of
    from zrun.restart.script_saves import hooks, restart_args, room
    from zrun.watch.process.import_hooks import when_imported
    from zrun.watch.script_hooks import script_hooks_of

    # The code that runs the script calls these hooks, so that it need not import this layer.
    script = script_hooks_of(rank)
    script.extra_arguments = partial(restart_args.extra_arguments, rank)
    if env.get(env.DRILL) and rank.heartbeat is not None:
        # After the instrumentation of torch, because a fault is injected by the step's number.
        script.start_callbacks.append(lambda _: when_imported("torch", partial(_arm_drill, rank)))
    script.prepare_callbacks.append(edits_of(rank).check)
    script.start_callbacks.append(edits_of(rank).begin)
    script.workers_have_stepped = hooks.workers_have_stepped
    script.replace_error = hooks.refusal  # for a restarted script that declines to train
    script.error_callbacks.append(room.make_room)  # frees zrun's disk space if the script has run out of it
    script.error_callbacks.append(partial(_examine_weights, rank))


def _examine_weights(rank: "RankContext", error: BaseException) -> None:
    from zrun.restart import nan_weights

    nan_weights.examine(rank, error)


def _arm_drill(rank: "RankContext", _torch: ModuleType) -> None:
    from zrun.core.guard import Guard

    if rank.heartbeat is not None:  # not in a forked child
        with Guard("fault injection", rank.warn):
            from zrun.restart.drill import fault_injection

            fault_injection.arm(rank, env.get(env.DRILL))
