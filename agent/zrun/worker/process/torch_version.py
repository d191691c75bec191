"""What depends on the version of the torch that the script has imported."""

import re
from typing import Final

from zrun.core import env
from zrun.core.hooks.table import SUPPORTED
from zrun.worker.rank.context import RankContext

_DUMP_FILE_RENAMED_IN: Final = (2, 8)


def _release(version: str) -> tuple[int, ...]:
    """`2.17.0.dev20270101+cu132` -> (2, 17). Empty if the version has another form."""
    found = re.match(r"(\d+)\.(\d+)", version)
    return tuple(map(int, found.groups())) if found else ()


def adapt(rank: RankContext, version: str) -> None:
    """Warn once per job about a torch newer than the tested ones, and give an old one the variable that it reads."""
    release, tested = _release(version), SUPPORTED["torch"][1]
    if release > _release(tested) and rank.rank == 0 and rank.attempt <= 1 and not rank.child:
        rank.warn(
            f"torch {version} is newer than {tested}, the newest that this zrun was tested with, so its errors may "
            "not be recognized; upgrade zrun, or check your job with `zrun drill`"
        )
    current, deprecated = env.FLIGHT_DUMP_FILES
    if release and release < _DUMP_FILE_RENAMED_IN and env.get(current) and not env.get(deprecated):
        env.put(deprecated, env.get(current))
