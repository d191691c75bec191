"""The places at which the layers take part in a script's start and end. worker/bootstrap.py calls them."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from types import CodeType
from typing import Final

from zrun.watch.rank.context import RankContext

RUNNER: Final = "zrun.worker.script"
"""The module that calls the script. The frames below its own are not the script's."""


class ScriptHooks:
    """A layer's `install` adds to these, and the bootstrap uses them in the order in which they stand here."""

    def __init__(self, _rank: RankContext) -> None:
        self.prepare_callbacks: list[Callable[[list[str]], object]] = []
        """Called with the script's own arguments, once the features of the hook table are installed."""
        self.extra_arguments: Callable[[], list[str]] = list
        """Returns the arguments that this attempt adds. By default there are none."""
        self.start_callbacks: list[Callable[[list[str]], object]] = []
        """Called with all its arguments, just before the script runs."""
        self.code_editors: list[Callable[[CodeType], CodeType]] = []
        """Each may replace the script's code."""
        self.context_managers: list[AbstractContextManager[None]] = []
        """The context managers within which the script runs."""
        self.stall_callbacks: list[Callable[[], object]] = []
        """Called on the watcher thread when the agent asks for the stacks, as at a suspected hang. Keep them brief."""
        self.workers_have_stepped: Callable[[], bool] = bool
        """Returns whether a process that the script has started has taken a step. The default returns False."""
        self.replace_error: Callable[[BaseException | None], BaseException | None] = lambda _: None
        """Gets the error that has ended the script, if any. Returns the error to report in its place, if any."""
        self.error_callbacks: list[Callable[[BaseException], object]] = []
        """Called with the script's error, before that is reported."""


def script_hooks_of(rank: RankContext) -> ScriptHooks:
    return rank.part(ScriptHooks)
