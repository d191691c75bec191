"""Jobs as users run them: cold, with `zrun` in place of `torchrun`, and on default settings.

Every plot runs with every script, and checker.py judges each. CI runs the ones that a plot's row names.
"""

import pytest
from tests.stories.events import Hang, Kill, KillDuringRecovery, KillOwn, LoseEverything, Preempt, Raise, StandbysReady
from tests.stories.story import FRAMEWORKS, SCRIPTS, Story

PLOTS = [
    # name, events, options, the scripts in CI
    ("undisturbed", [], {}, "trainer"),
    ("kill-then-hang", [StandbysReady(), Kill(), Hang()], {}, "trainer lightning loop session"),
    ("exception-then-kill-in-recovery", [Raise(), KillDuringRecovery()], {}, "lightning loop"),
    ("sigterm", [Preempt()], {}, "trainer lightning loop"),
    ("everything-lost", [LoseEverything()], {}, "trainer lightning"),
    ("sigterm-then-everything-lost", [Preempt(), LoseEverything()], {}, "session"),
    ("own-processes-killed", [KillOwn("coordinator"), KillOwn("agent"), KillOwn("supervisor")], {}, "session"),
    ("two-nodes", [Kill()], {"nodes": 2}, "trainer"),
    ("two-nodes-sigterm", [Preempt()], {"nodes": 2}, ""),
    ("null-gpu", [Kill()], {"null_gpu": True}, "trainer"),
]


def stories():
    for name, events, options, in_ci in PLOTS:
        for script in SCRIPTS:
            marks = [] if script in in_ci.split() else [pytest.mark.long]
            marks += [pytest.mark.extended] if script in FRAMEWORKS else []
            marks += [pytest.mark.system("g++")] if options.get("null_gpu") else []
            yield pytest.param(Story(script, tuple(events), **options), id=f"{script}-{name}", marks=marks)


@pytest.mark.e2e
@pytest.mark.timeout(900)
@pytest.mark.parametrize("story", list(stories()))
def test_story(tell, story):
    tell(story)
