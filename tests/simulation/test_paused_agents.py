"""A paused agent costs nothing, and never lets two attempts run at once."""

import pytest
from tests.simulation.stories import ANYTHING, Plot, play
from tests.simulation.world import CALM, Bugs
from tests.support.decisions.planted_bugs import caught

from zrun.core.states import JobState

MIXED = Plot(troubles=(*ANYTHING, *("pause", "all pause", "long pause", "pause and cut") * 3))
CUT = Plot(CALM, ("pause and cut",), 2, nodes=2, spares=1, commands=False)


@pytest.mark.parametrize("kind", ["pause", "all pause"])
def test_a_pause_costs_no_attempt(sample, kind):
    for seed in sample(range(30)):
        job, _ = play(seed, plot=Plot(CALM, (kind,), 1, commands=False))
        assert (job.state, len(job.attempts)) == (JobState.SUCCEEDED, 1), seed


@pytest.mark.parametrize("plot", [MIXED, CUT], ids=["mixed", "cut"])
def test_attempts_never_overlap(sample, plot):
    for seed in sample(range(60)):
        assert play(seed, plot=plot)[0].has_ended


def test_a_shim_that_ignores_the_lease_is_caught():
    assert "two attempts alive" in caught(Bugs(shim_ignores_lease=True), plot=CUT)
