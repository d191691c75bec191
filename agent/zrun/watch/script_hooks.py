"""The places at which the layers take part in a script's start and end. worker/bootstrap.py calls them."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from types import CodeType
from typing import Final

from zrun.core.guard import Guard
from zrun.watch.rank.context import RankContext

RUNNER: Final = "zrun.worker.script"
"""The module that calls the script. The frames below its own are not the script's."""


class ScriptHooks:
    """A layer's `install` adds to these, and the bootstrap uses them in the order in which they stand here."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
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
        self.success_callbacks: list[Callable[[BaseException | None], object]] = []
        """Called once the script's exit with 0 has been reported, with its SystemExit if any. They may take long."""

    def find_replacement(self, error: BaseException | None) -> BaseException | None:
        """Call `replace_error`. If that fails, the script's own outcome stands."""
        return Guard("the check of the script's end", self._rank.warn).call(self.replace_error, error)

    def report_error(self, error: BaseException) -> None:
        """Call the `error_callbacks`. None of them can keep the error from being reported."""
        for callback in self.error_callbacks:
            Guard("a reaction to the script's error", self._rank.warn).call(callback, error)

    def report_success(self, error: BaseException | None) -> None:
        """Call each of the `success_callbacks` once."""
        while self.success_callbacks:
            Guard("a reaction to the script's end", self._rank.warn).call(self.success_callbacks.pop(), error)

    def fail_at_start(self, error: Exception) -> None:
        """Raise `error` just before the script starts. During its own start, a rank cannot report an error yet."""

        def fail(_arguments: list[str]) -> None:
            raise error

        self.prepare_callbacks.insert(0, fail)


def script_hooks_of(rank: RankContext) -> ScriptHooks:
    return rank.part(ScriptHooks)
