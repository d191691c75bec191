"""What the watchdog owes to any job, checked on generated ones against the bare launcher and the waits of 0.9.0."""

import itertools
import json
import math
from collections import Counter
from pathlib import Path

import pytest
from tests.support.decisions.whole_jobs import MINUTE, NEVER, Player, finishes_bare, generate

from zrun.core.states import JobState
from zrun.decisions.hang import deadline
from zrun.decisions.job.incidents import diagnosis

BLOCKS = [range(first, first + 20) for first in range(0, 100, 20)]
TOLERANCE_S = 12.0
"""Reports time a stall, and a suspension only to within 3.5 s. An earlier pause counts three times."""
FIRST_HANGS = json.loads(Path(__file__).with_name("first_hangs.json").read_text())
"""By seed, what `until_first_hang` gave under 0.9.0, without the suspensions, after which that release ended a stall."""


def play(script, folder):
    folder = folder / "toy-0001"
    folder.mkdir(parents=True)
    return Player(script, folder).play()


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


def the_first_hang_lasts_no_longer_than_in_0_9(seed, outcome):
    ends, hang = until_first_hang(outcome)
    old_hang = FIRST_HANGS.get(str(seed))
    if hang is None or hang.stall.beside_save or old_hang is None:
        return True
    # In both releases, a pause that the job has survived lengthens the wait. So the two must have survived the same.
    longest_s = old_hang["lasted_s"]
    if generate(seed).loop == "session" and hang.stall.kind == "idle":  # its patience was 30 s, and not 10 min
        longest_s += 9.5 * MINUTE
    return ends != old_hang["ends"] or hang.lasted_s <= longest_s + TOLERANCE_S


@pytest.mark.parametrize("seeds", BLOCKS, ids=lambda seeds: f"from-{seeds.start}")
def test_generated_jobs(seeds, tmp_path, pytestconfig):
    for seed in seeds[:4] if pytestconfig.getoption("--few-seeds") else seeds:
        script = generate(seed)
        outcome = play(script, tmp_path / str(seed))
        assert [holds.__name__ for holds in PROPERTIES if not holds(script, outcome)] == [], seed
        assert the_first_hang_lasts_no_longer_than_in_0_9(seed, outcome), seed


def test_each_property_breaks_on_these_jobs_if_earlier_stalls_are_forgotten(tmp_path, monkeypatch):
    monkeypatch.setattr(deadline, "ended_without_proof", lambda _job: [])
    monkeypatch.setattr(deadline, "wait_at_place_s", lambda *_: 0.0)
    monkeypatch.setattr(deadline, "wait_after_pauses_s", lambda *_: 0.0)
    monkeypatch.setattr(deadline, "wait_for_same_deadlock_s", lambda *_: math.inf)
    monkeypatch.setattr(diagnosis, "_recognize_same_hang", lambda _job, _incident, verdict: verdict)
    unbroken = set(PROPERTIES)
    for seed in itertools.chain(*BLOCKS):
        script = generate(seed)
        outcome = play(script, tmp_path / str(seed))
        unbroken = {holds for holds in unbroken if holds(script, outcome)}
        if not unbroken:
            break
    assert not unbroken
