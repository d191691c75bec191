"""Plays simulations until one notices a planted bug."""

from collections.abc import Callable

from tests.simulation.stories import Plot, play
from tests.simulation.world import BrokenInvariantError, Bugs

from zrun.core.ids import JobId
from zrun.decisions.job.machine import JobMachine

TRIES = 400
"""A planted bug has to be caught by one of this many stories."""


def caught(bugs: Bugs | None = None, make: Callable[[JobId], JobMachine] = JobMachine, plot: Plot | None = None) -> str:
    """What the first story that notices the bug says."""
    for seed in range(TRIES):
        try:
            play(seed, bugs, make, plot)
        except BrokenInvariantError as error:
            return str(error).partition("\n")[0]
    raise AssertionError(f"none of {TRIES} stories noticed")
