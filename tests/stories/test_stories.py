"""Jobs as users run them: cold, with `zrun` in place of `torchrun`, and on default settings.

Each row of PLOTS runs with the scripts that it names, and checker.py judges every event of every story. An attempt's
imports cost more than all else, so add an event to an existing row unless it needs other options or settings.
tests/combinations has the ordinary faults of sharded jobs on GPUs and on two nodes.
"""

from itertools import combinations

import pytest
from tests.stories.events import (
    Bug,
    Hang,
    Kill,
    KillDuringRecovery,
    KillEarly,
    KillOwn,
    LookFromSecondNode,
    LoseEverything,
    LoseNode,
    Outage,
    Preempt,
    Raise,
    Save,
    Snapshots,
    StandbysReady,
    WithoutRestarts,
)
from tests.stories.story import FRAMEWORKS, Story

KILL_THEN_HANG = [StandbysReady(), Kill(), Hang()]
FAULT_IN_RECOVERY = [Raise(), KillDuringRecovery()]
SIGTERM_THEN_LOSS = [Preempt(), LoseEverything()]
OWN_PROCESSES = [KillOwn("supervisor"), KillOwn("coordinator"), KillOwn("agent")]
WITH_SUPERVISOR = [KillOwn("supervisor", together_with=name) for name in ("coordinator", "agent", "keeper")]
OTHER_PAIRS = [KillOwn(one, together_with=other) for one, other in combinations(("coordinator", "agent", "keeper"), 2)]
UNSHARED_FAULTS = [Kill(), LookFromSecondNode(), Preempt()]

GPU = {"null_gpu": True}
TWO_NODES = {"nodes": 2}
UNSHARED = {"nodes": 2, "shared": False}

PLOTS = [
    # name, events, options, the scripts in CI, the other scripts
    ("undisturbed", [], {}, "", "trainer lightning loop session"),
    ("chain", [*KILL_THEN_HANG, LoseEverything(), Preempt()], {}, "trainer", ""),
    ("chain", [*KILL_THEN_HANG, *FAULT_IN_RECOVERY, Preempt()], {}, "loop", "lightning"),
    ("chain", [*KILL_THEN_HANG, *SIGTERM_THEN_LOSS, *OWN_PROCESSES], {}, "", "session"),
    ("second-chain", [*FAULT_IN_RECOVERY, *SIGTERM_THEN_LOSS, *OWN_PROCESSES], {}, "", "trainer"),
    ("second-chain", [KillEarly(), LoseEverything(), *SIGTERM_THEN_LOSS], {}, "", "loop"),
    ("second-chain", [KillEarly(), LoseEverything(), *FAULT_IN_RECOVERY], {}, "", "session"),
    ("kill-before-the-first-save", [KillEarly()], {}, "", "trainer lightning"),
    # A resume from Lightning's checkpoint may be inexact, which would hide a wrong one elsewhere in a chain.
    ("everything-lost", [LoseEverything()], {}, "", "lightning"),
    ("sigterm-then-everything-lost", SIGTERM_THEN_LOSS, {}, "", "lightning"),
    ("outage", [Outage()], {}, "", "trainer lightning loop session"),
    ("pairs-with-the-supervisor", WITH_SUPERVISOR, {}, "", "session"),
    ("other-pairs", OTHER_PAIRS, {}, "", "session"),
    # Saves on request
    ("save-then-kill", [Save(), Kill()], {}, "", "adapter trainer lightning"),
    ("sigterm", [Preempt()], {}, "", "adapter"),
    # Nodes
    ("two-nodes-sigterm", [Preempt()], TWO_NODES, "", "trainer lightning loop session adapter"),
    ("two-nodes-outage", [Outage()], TWO_NODES, "", "session"),
    ("each-node-lost", [LoseNode(0), LoseNode(1)], TWO_NODES, "", "trainer lightning session"),
    ("unshared-first-node-lost", [LoseNode(0), LookFromSecondNode()], UNSHARED, "", "trainer"),
    ("unshared", UNSHARED_FAULTS, UNSHARED, "", "trainer lightning session"),
    # GPUs
    ("kill", [Kill()], GPU, "fsdp session_fsdp", ""),
    ("unshared", [Kill()], GPU | UNSHARED, "", "fsdp"),
    ("blocking-snapshots", [Snapshots(overlap=False), Kill()], GPU, "", "trainer lightning session_fsdp"),
    ("overlapped-snapshots", [Snapshots(overlap=True), Kill()], GPU, "", "trainer lightning session_fsdp"),
    # Loops under --capture-loop
    ("chain", [StandbysReady(), Kill(), Preempt(), Bug()], {}, "", "captured_epochs"),
    ("two-nodes", [Kill(), Preempt()], TWO_NODES, "", "captured_accelerate"),
    ("unshared", [Kill(), Preempt()], UNSHARED, "", "captured_epochs"),
    ("null-gpu", [Kill(), Preempt()], GPU, "", "captured_while"),
    # Jobs that fail, and are resumed
    ("bug-in-the-evaluation", [Bug()], {}, "", "unsaved lightning session"),
    ("bug-after-the-training", [Bug(after_training=True)], {}, "unsaved", "lightning session"),
    ("no-restarts", [WithoutRestarts(Kill())], {}, "", "session unsaved"),
    ("two-nodes-no-restarts", [WithoutRestarts(Kill())], TWO_NODES, "", "session"),
    ("unshared-bug-after-the-training", [Bug(after_training=True, rank=1)], UNSHARED, "", "unsaved"),
    ("two-nodes-no-restarts", [WithoutRestarts(Raise())], GPU | TWO_NODES, "", "fsdp session_fsdp"),
]


def stories():
    for name, events, options, in_ci, others in PLOTS:
        for script in (*in_ci.split(), *others.split()):
            marks = [] if script in in_ci.split() else [pytest.mark.long]
            marks += [pytest.mark.extended] if script in (*FRAMEWORKS, "unsaved", "fsdp") else []
            marks += [] if options.get("shared", True) else [pytest.mark.system("root", "unshare")]
            marks += [pytest.mark.system("g++")] if options.get("null_gpu") else []
            yield pytest.param(Story(script, tuple(events), **options), id=f"{script}-{name}", marks=marks)


@pytest.mark.e2e
@pytest.mark.timeout(900)
@pytest.mark.parametrize("story", list(stories()))
def test_story(tell, story):
    tell(story)
