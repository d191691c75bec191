"""Tells the agent if the script gives `init_process_group` another rank or size than its launcher has given it.

That is no error, since a script may renumber its ranks. But if the ranks then stall, it is the likeliest cause.
"""

from functools import partial
from typing import Any, Final

from zrun.core import env
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.events import RankEventKind
from zrun.watch.rank.context import RankContext

_PARAMETERS: Final = ("backend", "init_method", "timeout", "world_size", "rank")
"""The first parameters of `init_process_group`, in order."""


def install(patches: Patches, rank: RankContext) -> None:
    patches.observe("init_process_group", partial(_report, rank))


def _report(context: RankContext, /, *args: Any, **kwargs: Any) -> None:
    if context.hides_rank_variables or context.is_spawned_worker or env.get(env.PLACE):
        return  # no launcher has given this process a rank
    arguments = dict(zip(_PARAMETERS, args, strict=False)) | kwargs
    differences = []
    for name, given in (("rank", context.rank), ("world_size", context.world_size)):
        passed = _find_number(arguments, name)
        if passed is not None and passed != given:
            differences.append(f"{name}={passed} in place of {given}")
    context.note(RankEventKind.GROUP_ARGUMENTS, arguments=" and ".join(differences))


def _find_number(arguments: dict[str, Any], name: str) -> int | None:
    """Return the number that torch will use, if it is known. For -1, torch reads a variable that the script may set."""
    number = arguments.get(name, -1)
    if number == -1 and arguments.get("init_method") in (None, "env://"):
        number = env.get(name.upper())
    return int(number) if str(number).isdecimal() else None
