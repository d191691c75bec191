"""Hides RANK, WORLD_SIZE and the like from a command that runs once per node, such as `zrun python sweep.py`.

The command runs in a rank, but must see the environment that it would have without a launcher. On several nodes, it
gets only its node's place, which it needs in order to call a launcher itself.
"""

from collections.abc import Callable
from types import ModuleType
from typing import Any

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks import patches
from zrun.core.ipc.command_folder import Nodes
from zrun.watch.process.import_hooks import when_imported
from zrun.watch.rank.context import RankContext
from zrun.worker.command.description import CommandDescription
from zrun.worker.command.launcher_hooks import lightning
from zrun.worker.spawned.lightning import OwnRanks


def hide_rank_variables(
    rank: RankContext, rank_variables: dict[str, str], user_variables: dict[str, str], nodes: Nodes | None
) -> None:
    """Replace the `rank_variables`, which zrun has set, by the values that the user's own environment had.

    `nodes` is None on a single node. There the command may also train by itself, without calling a launcher.
    """
    rank.hides_rank_variables = True
    for name in env.FROM_LAUNCHER:
        env.drop(name)
    env.set_or_unset({**user_variables, **(_node_variables(nodes) if nodes else {})})
    if nodes is None:
        lightning.own_ranks.append(OwnRanks(rank))  # lets Lightning add its ranks to this job

        def hook_rendezvous(module: ModuleType) -> None:
            _unhide_at_rendezvous(rank, rank_variables, module)

        when_imported("torch.distributed.rendezvous", Guard("lone-rank", rank.warn).wrap(hook_rendezvous))


def _unhide_at_rendezvous(context: RankContext, rank_variables: dict[str, str], module: ModuleType) -> None:
    """Put the hidden variables back if the script calls `init_process_group`, and would fail without RANK.

    It then trains as the only rank. A process that it has forked is not that rank, and so does not get them.
    """

    def rendezvous(original: Callable[..., Any], url: Any, rank: Any, /, *args: Any, **kwargs: Any) -> Any:
        # -1 is torch's default: the script has passed no rank, so torch is about to read RANK.
        lacks_rank = str(url).startswith("env://") and rank == -1 and not env.get("RANK")
        if lacks_rank and not context.is_forked_child:
            # A variable that is set by now, such as the script's own MASTER_PORT, keeps its value.
            env.set_or_unset(rank_variables | env.select(env.FROM_LAUNCHER))
        return original(url, rank, *args, **kwargs)

    # "lone-rank" is this hook's name, by which the user can switch it off.
    if patches.is_on("lone-rank") and (hooks := patches.acquire("lone-rank", module)):
        hooks.around("_rendezvous_helper", rendezvous)


def find_nodes(command: CommandDescription) -> Nodes | None:
    """Return this node's place and the address that the command's launchers may use, or None on a single node."""
    # In torchrun's variables, a "group" is a node.
    if (count := int(env.get("GROUP_WORLD_SIZE") or 1)) == 1:
        return None
    port = int(env.get("MASTER_PORT"))
    if not command.runs_once_per_node:
        # This is an ordinary script, which runs once per rank and keeps its variables. Its own process group uses
        # MASTER_PORT, so a launcher that it calls needs another port. The kernel hands out ports in steps of two.
        port += 2
    return Nodes(count, int(env.get("GROUP_RANK")), env.get("MASTER_ADDR"), port)


def _node_variables(nodes: Nodes) -> dict[str, str]:
    """The names under which tools and shell scripts usually expect their node's place."""
    return {
        "NNODES": str(nodes.count),
        "NODE_RANK": str(nodes.rank),
        "MASTER_ADDR": nodes.address,
        "MASTER_PORT": str(nodes.port),
    }
