"""Appends `restart.args` to the script's arguments once an earlier attempt has saved a checkpoint.

For example, `--resume {checkpoint}` becomes `--resume out/step-20`. The rank's *tracker* follows the script's own
saves, and its `handover` chooses the checkpoint that the restarted script is given.
"""

import json
import shlex
from datetime import timedelta
from functools import partial
from typing import Final

from zrun.core import env
from zrun.core.storage import reads
from zrun.restart.inputs.edits import edits_of
from zrun.restart.script_saves import early_checkpoint, hooks, latest
from zrun.restart.script_saves.early_checkpoint import FilledArguments
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_WAIT: Final = timedelta(days=1)
"""How long a rank waits for the others. The watchdog's setup limit applies first."""


def extra_arguments(rank: RankContext) -> list[str]:
    """Return the arguments to append, which are the same on every rank."""
    settings = rank.settings
    # A script that re-executes itself comes here again. The variable keeps it from getting the arguments twice.
    if not settings.restart_args or env.get(env.RESTART_ARGS_DECIDED):
        return []
    if settings.resume == "never" and rank.rank == 0:
        rank.warn("restart.args are not applied, because checkpoint.resume is never; remove one of the two")
    if settings.has_outside_ranks and rank.rank == 0:
        rank.warn("restart.args are not applied: the ranks outside this job might not get them")
    if settings.resume == "never" or settings.has_outside_ranks or rank.attempt < 2:
        return []

    env.put(env.RESTART_ARGS_DECIDED, "1")
    # The checkpoint is withheld if zrun is going to restore the script's loop itself.
    if (tracker := hooks.current()) is not None and tracker.handover.is_withheld:
        return []
    choice = _on_this_node(rank)
    arguments = choice.arguments
    node_count = int(env.of_rank("GROUP_WORLD_SIZE") or 1)
    # Only one node may see the checkpoint, as on a local disk. All ranks must still get the same arguments.
    if node_count > 1:
        arguments = of_any_rank(rank, arguments, "restart-args")
    if arguments:
        edits_of(rank).check_before_resume()
    if tracker is not None and not tracker.has_job_stepped:
        training_of(rank).protection_reporter.has_save_to_pass = bool(arguments)

    if rank.rank == 0 and arguments:
        rank.say(f"restarting with {shlex.join(arguments)}")
    elif rank.rank == 0 and tracker is not None and tracker.handover.has_mixed_saves:
        rank.warn("restart.args are not applied: several process groups have saved, and one checkpoint cannot suit all")
    elif rank.rank == 0:
        obstacle = choice.obstacle or "zrun has not seen this job save a complete checkpoint"
        rank.warn(f"restart.args are not applied: {obstacle}")
    return arguments


def _on_this_node(rank: RankContext) -> FilledArguments:
    """Return `restart.args` with its placeholders filled in, or nothing if this node sees no checkpoint for it."""
    words = list(rank.settings.restart_args)
    tracker = hooks.current()
    names_checkpoint = any(map(latest.PLACEHOLDER.search, words))  # as in `--resume {checkpoint}`
    # `committed` is the step of zrun's own newest checkpoint, which is reason enough for a flag like `--resume`.
    if rank.settings.committed is not None and not names_checkpoint:
        return FilledArguments(words)
    if tracker is not None:
        # The tracker is paused so that it does not take zrun's own look at the files for the script's.
        with tracker.guard, tracker.paused():
            if not names_checkpoint:
                return FilledArguments(words if tracker.can_resume() else [])
            # Saves are *mixed* if several process groups have made them. No one checkpoint would suit all of those.
            if tracker.handover.has_mixed_saves:
                return FilledArguments()
            if (checkpoint := tracker.handover.newest) is not None:
                tracker.handover.passed_checkpoint = checkpoint  # to check later that the script has resumed from it
                return FilledArguments([checkpoint.fill_placeholders(word) for word in words])
            choose = partial(early_checkpoint.choose, words, tracker.entries)
            return reads.read_or_fail_attempt("the script's checkpoint", choose)
    return FilledArguments()


def of_any_rank(rank: RankContext, arguments: list[str], topic: str) -> list[str]:
    """Return the words of one rank that has any, preferably rank 0. All ranks call this before the script runs.

    They agree through the rendezvous store, because nodes may see different file systems.
    """
    from torch._C._distributed_c10d import TCPStore

    store = TCPStore(env.of_rank("MASTER_ADDR"), int(env.of_rank("MASTER_PORT")), is_master=False, timeout=_WAIT)
    key = f"zrun/{topic}/words"
    if arguments and rank.rank == 0:
        store.set(key, json.dumps(arguments))
    elif arguments:
        store.compare_set(key, "", json.dumps(arguments))  # only if no rank has set the key yet

    # The last rank to arrive releases the others.
    if store.add(f"zrun/{topic}/ranks", 1) == rank.world_size:
        store.set(f"zrun/{topic}/done", "1")
    store.wait([f"zrun/{topic}/done"])
    return list(json.loads(store.get(key))) if store.check([key]) else []
