"""Warns of library versions that zrun was not tested with, and adapts to an older torch. This does not import torch."""

import sys
from types import ModuleType
from typing import Final

from zrun.core import env
from zrun.core.hooks import patches, versions
from zrun.core.support import release_of
from zrun.watch.rank.context import RankContext

_DUMP_FILE_RENAMED_IN: Final = (2, 8)
"""The torch release that renamed the environment variable for the flight recorder's dump file."""


def warn_if_untested(rank: RankContext, library: str, module: ModuleType) -> None:
    """Warn if zrun was not tested with this version of the library.

    The warning normally comes in the first attempt. But a fresh install soon has a newer minor release than the tested
    ones, so such a version gets the warning only in the later attempts, which resume.
    """
    version = getattr(sys.modules[module.__name__.partition(".")[0]], "__version__", "")
    problem = versions.describe_untested(library, version)
    if not problem or rank.rank != 0 or rank.is_forked_child:
        return

    is_resume = rank.attempt > 1
    is_due = is_resume if versions.is_newer_minor(library, version) else not is_resume
    if is_due:
        patches.warn_once(f"the version of {library}", f"{problem}; {versions.ADVICE}")


def adapt_to_torch(version: str) -> None:
    """Set the flight recorder's dump file under its former variable too, if this torch reads only that one."""
    release = release_of(version)
    current, deprecated = env.FLIGHT_DUMP_FILES
    if release and release < _DUMP_FILE_RENAMED_IN and env.get(current) and not env.get(deprecated):
        env.put(deprecated, env.get(current))
