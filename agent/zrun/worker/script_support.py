"""Sets up what lets an unedited script behave as under torchrun and keep its work across restarts."""

from zrun.core import env
from zrun.worker.process import launcher_variables
from zrun.worker.process.script_children import ScriptChildren
from zrun.worker.rank.context import RankContext
from zrun.worker.saved_work import restart_args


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
    return [*arguments, *restart_args.extra_arguments(rank)]
