"""What the watchdog owes to any job, checked on generated ones against the bare launcher and the rules of 0.9.0."""

import itertools
from collections import Counter
from dataclasses import replace

import pytest
from tests.support.decisions.whole_jobs import MINUTE, NEVER, Player, finishes_bare, generate

from zrun.coordinator import commands
from zrun.coordinator.cluster import startup
from zrun.core.states import JobState
from zrun.decisions.policy import Policy

BLOCKS = [range(first, first + 20) for first in range(0, 100, 20)]
TOLERANCE_S = 12.0
"""Reports time a stall, and a suspension only to within 3.5 s. An earlier pause counts three times."""


def play(script, folder, *, as_in_0_9=False):
    folder = folder / ("old" if as_in_0_9 else "new") / "toy-0001"
    folder.mkdir(parents=True)
    with pytest.MonkeyPatch.context() as patches:
        if as_in_0_9:
            patches.setattr(commands, "CURRENT_POLICY", Policy.V10)
            patches.setattr(startup, "CURRENT_POLICY", Policy.V10)
        return Player(script, folder, as_in_0_9=as_in_0_9).play()


def a_healthy_job_finishes_without_a_proof(script, outcome):
    return not finishes_bare(script) or (outcome.state is JobState.SUCCEEDED and not outcome.has_proof)


def at_most_two_pauses_are_ended_at_a_place(script, outcome):
    """The rule covers no kernel and no wait for a batch, and it leaves torch's timeouts in force."""
    ended = Counter(
        played.stall.line
        for played in outcome.stalls
        if played.was_ended and played.stall.kind in {"idle", "busy", "requests"} and played.stall.seconds < 90 * MINUTE
    )
    return not finishes_bare(script) or max(ended.values(), default=0) <= 2


def a_hang_that_returns_is_waited_for_at_most_twice(_script, outcome):
    """A cycle has no known suspect."""
    return sum(played.stall.seconds == NEVER and played.stall.kind != "cycle" for played in outcome.stalls) <= 2


PROPERTIES = (
    a_healthy_job_finishes_without_a_proof,
    at_most_two_pauses_are_ended_at_a_place,
    a_hang_that_returns_is_waited_for_at_most_twice,
)


def until_first_hang(outcome):
    """Return which of the pauses before the first hang were ended, and that hang."""
    ends = []
    for played in outcome.stalls:
        if played.stall.seconds == NEVER:
            return ends, played
        ends.append(played.was_ended)
    return ends, None


def the_first_hang_lasts_no_longer_than_in_0_9(script, outcome, folder):
    ends, hang = until_first_hang(outcome)
    if hang is None or hang.stall.beside_save:
        return True
    # 0.9.0 ended a stall as soon as a suspension was over, so its job runs without any.
    stalls = tuple(replace(stall, suspended_s=0.0) for stall in script.stalls)
    old_ends, old_hang = until_first_hang(play(replace(script, stalls=stalls), folder, as_in_0_9=True))
    # In both releases, a pause that the job has survived lengthens the wait. So the two must have survived the same.
    return old_hang is None or ends != old_ends or hang.lasted_s <= old_hang.lasted_s + TOLERANCE_S


@pytest.mark.parametrize("seeds", BLOCKS, ids=lambda seeds: f"from-{seeds.start}")
def test_generated_jobs(seeds, tmp_path, pytestconfig):
    for seed in seeds[:4] if pytestconfig.getoption("--few-seeds") else seeds:
        script = generate(seed)
        outcome = play(script, tmp_path / str(seed))
        assert [holds.__name__ for holds in PROPERTIES if not holds(script, outcome)] == [], seed
        assert the_first_hang_lasts_no_longer_than_in_0_9(script, outcome, tmp_path / str(seed)), seed


def test_the_rules_of_0_9_break_each_property_on_these_jobs(tmp_path):
    unbroken = set(PROPERTIES)
    for seed in itertools.chain(*BLOCKS):
        script = generate(seed)
        outcome = play(script, tmp_path / str(seed), as_in_0_9=True)
        unbroken = {holds for holds in unbroken if holds(script, outcome)}
        if not unbroken:
            break
    assert not unbroken
