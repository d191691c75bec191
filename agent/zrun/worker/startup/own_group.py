"""Refuses a script that starts its own ranks if it runs once per rank, because each copy would be a whole training.

Take `zrun --nproc-per-node 2 train.py`, where the script calls `mp.spawn`. Both copies would start a full set of
workers. zrun notices that in a *further rank*, which is any but the first on its node: one of that rank's workers is
about to become rank 0 of a group. Workers that join one group across all ranks, and helpers that join none, are left
alone.
"""

from collections.abc import Callable
from types import ModuleType
from typing import Any, Final

from zrun.core import env
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import ZrunError
from zrun.core.guard import Guard
from zrun.core.hooks import patches
from zrun.watch.process.import_hooks import when_imported
from zrun.watch.rank.context import RankContext

_PARAMETERS: Final = ("backend", "init_method", "timeout", "world_size", "rank")
"""The first parameters of `init_process_group`, in order."""


class LauncherPerRankError(ZrunError):
    code = ErrorCode.LAUNCHER_PER_RANK

    def __init__(
        self,
        message: str = "the script starts its own ranks, so it cannot run once per rank",
        hint: str = "run it with `zrun python SCRIPT`, without --nproc-per-node, or set `once_per_node: true` in place "
        "of nproc_per_node",
    ) -> None:
        super().__init__(message, hint)


def is_further_rank() -> bool:
    """Call in a rank. Return whether another one on its node runs the same script, by zrun's doing."""
    return env.of_rank("LOCAL_RANK", "0") != "0" and not env.get(env.ADDED_RANK)


def leads_group(rank: object, world_size: object) -> bool:
    """Return whether a process is the first of several. The values may be numbers, or strings from the environment."""
    return str(rank) == "0" and str(world_size).isdecimal() and int(str(world_size)) > 1


def watch(worker: RankContext, report: Callable[[BaseException], None]) -> None:
    """Call in a worker of a further rank. `report` fails that rank, whose script may ignore its workers' errors."""

    def init_process_group(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        arguments = dict(zip(_PARAMETERS, args, strict=False)) | kwargs
        # torch reads RANK and WORLD_SIZE for the arguments that are left at -1.
        rank_and_world_size = [
            env.get(name.upper()) if arguments.get(name, -1) == -1 else arguments[name]
            for name in ("rank", "world_size")
        ]
        if not leads_group(*rank_and_world_size):
            return original(*args, **kwargs)

        error = LauncherPerRankError()
        report(error)
        raise error

    def install(module: ModuleType) -> None:
        if patches.is_on("own-group") and (hooks := patches.acquire("own-group", module)):
            hooks.around("init_process_group", init_process_group)

    when_imported("torch.distributed.distributed_c10d", Guard("own-group", worker.warn).wrap(install))
