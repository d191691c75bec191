"""Jobs as users run them: cold, with `zrun` in place of `torchrun`, and on default settings.

Each of PLOTS runs with every script, and checker.py judges each story. CI runs the ones that a plot's row names.
"""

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
    Preempt,
    Raise,
    Save,
    Snapshots,
    StandbysReady,
    WithoutRestarts,
)
from tests.stories.story import FRAMEWORKS, SCRIPTS, Story

PLOTS = [
    # name, events, options, the scripts in CI
    ("undisturbed", [], {}, "trainer"),
    ("kill-then-hang", [StandbysReady(), Kill(), Hang()], {}, "trainer lightning loop session"),
    ("kill-before-the-first-save", [KillEarly()], {}, ""),
    ("exception-then-kill-in-recovery", [Raise(), KillDuringRecovery()], {}, "lightning loop"),
    ("sigterm", [Preempt()], {}, "trainer lightning loop"),
    ("everything-lost", [LoseEverything()], {}, "trainer lightning"),
    ("sigterm-then-everything-lost", [Preempt(), LoseEverything()], {}, "session"),
    ("own-processes-killed", [KillOwn("coordinator"), KillOwn("agent"), KillOwn("supervisor")], {}, "session"),
    ("two-nodes", [Kill()], {"nodes": 2}, "trainer"),
    ("two-nodes-sigterm", [Preempt()], {"nodes": 2}, ""),
    ("null-gpu", [Kill()], {"null_gpu": True}, "trainer"),
]
SAVED_BY_ZRUN = (*FRAMEWORKS, "session")
UNSHARED = {"nodes": 2, "shared": False}
NODE_PLOTS = [
    # name, events, options, the scripts to which it applies
    ("each-node-lost", [LoseNode(0), LoseNode(1)], {"nodes": 2}, SAVED_BY_ZRUN),
    ("unshared", [Kill(), LookFromSecondNode(), Preempt()], UNSHARED, SAVED_BY_ZRUN),
    ("unshared-first-node-lost", [LoseNode(0), LookFromSecondNode()], UNSHARED, ["trainer"]),
    ("two-nodes", [Kill(), Preempt()], {"nodes": 2, "null_gpu": True}, ["fsdp"]),
    ("unshared", [Kill()], UNSHARED | {"null_gpu": True}, ["fsdp"]),
]
ON_GPU = (*FRAMEWORKS, "session_fsdp")
SAVE_PLOTS = [
    # name, events, options, the scripts in CI, the scripts to which it applies
    ("sigterm", [Preempt()], {}, "adapter", ["adapter"]),
    ("save-then-kill", [Save(), Kill()], {}, "", ["adapter", *FRAMEWORKS]),
    ("two-nodes-sigterm", [Preempt()], {"nodes": 2}, "", ["adapter"]),
    ("blocking-snapshots", [Snapshots(overlap=False), Kill()], {"null_gpu": True}, "", ON_GPU),
    ("overlapped-snapshots", [Snapshots(overlap=True), Kill()], {"null_gpu": True}, "", ON_GPU),
]
FAILURE_PLOTS = [
    # name, events, options, the scripts in CI, the scripts to which it applies
    ("bug-in-the-evaluation", [Bug()], {}, "", ["unsaved", "lightning", "session"]),
    ("bug-after-the-training", [Bug(after_training=True)], {}, "unsaved", ["unsaved", "lightning", "session"]),
    ("no-restarts", [WithoutRestarts(Kill())], {}, "session", ["unsaved", "session"]),
    ("two-nodes-no-restarts", [WithoutRestarts(Kill())], {"nodes": 2}, "", ["session"]),
    ("unshared-bug-after-the-training", [Bug(after_training=True, rank=1)], UNSHARED, "", ["unsaved"]),
    ("two-nodes-no-restarts", [WithoutRestarts(Raise())], {"nodes": 2, "null_gpu": True}, "", ["fsdp", "session_fsdp"]),
]


def stories():
    plots = [(*plot, SCRIPTS) for plot in PLOTS] + [(*plot[:3], "", plot[3]) for plot in NODE_PLOTS] + SAVE_PLOTS
    for name, events, options, in_ci, scripts in plots + FAILURE_PLOTS:
        for script in scripts:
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
