"""Random stories, for `./tests/run --soak MINUTES`. Each is drawn from its own seed, so that one can be run again."""

import itertools
import random
import time

import pytest
from tests.stories import events
from tests.stories.run import RANKS
from tests.stories.story import SCRIPTS, Story

OWN_PROCESSES = ("supervisor", "coordinator", "agent", "keeper")


def draw(seed):
    rng = random.Random(seed)

    def position():
        return rng.randrange(20)

    def rank_fault():
        kind = rng.choice([events.Kill, events.Raise, events.Hang])
        return kind(rng.choice(RANKS), position())

    def from_outside():
        return events.KillFromOutside(rng.choice(RANKS), rng.uniform(0, 1))

    def own_pair():
        first, second = rng.sample(OWN_PROCESSES, 2)
        in_turn = [events.KillOwn(first, position()), events.KillOwn(second, position())]
        return rng.choice([in_turn, [events.KillOwn(first, position(), together_with=second)]])

    choices = [
        lambda: [rank_fault()],
        lambda: [events.StandbysReady(), rank_fault()],
        lambda: [rank_fault(), events.KillDuringRecovery(rng.choice(RANKS))],
        lambda: [from_outside()],
        lambda: [from_outside()],
        lambda: [events.Outage(rng.choice(RANKS), position())],
        lambda: [events.Preempt(position())],
        lambda: [events.LoseEverything(position())],
    ]
    nodes = rng.choice([1, 1, 2])
    if nodes == 1:
        choices += [lambda: [events.KillOwn(rng.choice(OWN_PROCESSES), position())]] * 2
        choices += [own_pair] * 2
    plot = [event for _ in range(rng.randint(2, 3)) for event in rng.choice(choices)()]
    return Story(rng.choice(SCRIPTS), tuple(plot), nodes)


@pytest.mark.soak
@pytest.mark.timeout(0)
def test_random_stories(tell, pytestconfig, subtests):
    until = time.monotonic() + 60 * pytestconfig.getoption("--soak")
    first = pytestconfig.getoption("--seed")
    for seed in itertools.count(random.randrange(10**6) if first is None else first):
        story = draw(seed)
        print(f"\nseed {seed}: {story}", flush=True)
        with subtests.test(seed=seed):
            tell(story)
        if time.monotonic() >= until:
            break
