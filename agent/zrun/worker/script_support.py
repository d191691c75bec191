"""Sets up what lets an unedited script behave as under torchrun and keep its work across restarts."""

import threading
from typing import Final

from zrun.core import env
from zrun.core.ipc.heartbeat import RankMemory
from zrun.worker.guard import Guard
from zrun.worker.process import launcher_variables
from zrun.worker.process.script_children import ScriptChildren
from zrun.worker.rank.context import RankContext
from zrun.worker.saved_work import restart_args

_PREFETCH: Final = "preparing the restore"


def prepare(rank: RankContext, arguments: list[str]) -> list[str]:
    """Call before the script is loaded. Returns its arguments for this attempt."""
    # torchrun fills in this placeholder, but standbys and replays start without it.
    arguments = [word.replace("${local_rank}", env.get("LOCAL_RANK", "0")) for word in arguments]
    folder = env.get(env.ATTEMPT_DIR)
    if rank.heartbeat is None or not folder:
        return arguments
    launcher_variables.apply(rank)
    rank.sweepers.append(ScriptChildren(rank).sweep)
    if rank.settings.observe:
        return arguments
    with Guard(_PREFETCH, rank.warn):
        _start_prefetch(rank)
    return [*arguments, *restart_args.extra_arguments(rank)]


def _start_prefetch(rank: RankContext) -> None:
    """Prepare the restore from memory in the background, if this attempt may make one."""
    settings, heartbeat = rank.settings, rank.heartbeat
    resumes = settings.resume == "auto" and not settings.fresh and settings.rollback_step is None
    if rank.attempt < 2 or not resumes or settings.memory_every == "off" or heartbeat is None:
        return
    from zrun.state.snapshot import files, prefetch
    from zrun.state.tensors import allowance

    node = files.this_node(rank.world_size)
    if node.nodes == 1 and not files.any_in_use():
        return
    allowance.connect(heartbeat)
    ahead = prefetch.create(rank.rank, node)

    def release_if_unwanted(_moved_on: bool) -> None:
        if not ahead.released and (rank.over or heartbeat.completed() or heartbeat.memory_wanted(RankMemory.STAGING)):
            ahead.release()

    rank.sweepers.append(release_if_unwanted)
    threading.Thread(target=Guard(_PREFETCH, rank.warn).wrap(ahead.run), name="zrun-prefetch", daemon=True).start()
