"""The retention policy and the reasons that it gives."""

from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zrun.formats.checkpoint.directory import CheckpointInfo
from zrun.formats.checkpoint.manifest import Manifest
from zrun.formats.checkpoint.retention import ProtectedSteps, RetentionDecision, RetentionPolicy, apply_policy


def lying(*steps: int, **states: str) -> list[CheckpointInfo]:
    """Newest first; `s20="corrupt"` for one that is not complete."""
    return [
        CheckpointInfo(Path(f"step-{s:06d}"), s, states.get(f"s{s}", "complete"), "because")
        for s in sorted(steps, reverse=True)
    ]


def kept(decided: list[RetentionDecision]) -> dict[int, str]:
    return {fate.checkpoint_info.step: fate.reason for fate in decided if fate.keep}


def gone(decided: list[RetentionDecision]) -> dict[int, str]:
    return {fate.checkpoint_info.step: fate.reason for fate in decided if not fate.keep}


def test_the_newest_and_the_periodic_checkpoints_are_kept() -> None:
    decided = apply_policy(lying(0, 5, 10, 15, 20, 25), RetentionPolicy(2, 10), ProtectedSteps())
    assert kept(decided) == {25: "the last good one", 20: "one of the last 2", 10: "every 10 steps"}
    assert gone(decided) == dict.fromkeys([15, 5, 0], "not among the last 2, not a multiple of 10")


def test_pinned_read_and_resumed_from_stay_whatever_the_rule_says() -> None:
    needed = ProtectedSteps(pinned={1}, being_read={2}, resumed_from={3})
    decided = apply_policy(lying(1, 2, 3, 4, 5), RetentionPolicy(1), needed)
    assert kept(decided) == {
        5: "the last good one",
        3: "the newest attempt resumed from it",
        2: "being read",
        1: "pinned",
    }


def test_incomplete_checkpoints_are_neither_counted_nor_deleted() -> None:
    found = lying(1, 2, 3, 4, s4="corrupt", s3="partial", s1="overtaken")
    decided = apply_policy(found, RetentionPolicy(1), ProtectedSteps())
    assert kept(decided) == {
        4: "corrupt, kept for inspection",
        3: "partial, kept for inspection",
        2: "the last good one",
    }
    assert gone(decided) == {1: "overtaken: because"}
    assert set(gone(apply_policy(found, RetentionPolicy(1), ProtectedSteps(), damaged_too=True))) == {4, 3, 1}


def test_no_higher_step_is_deleted_for_a_lower_one():
    found = lying(10, 20, 42, s10="overtaken", s42="overtaken")
    assert set(gone(apply_policy(found, RetentionPolicy(1), ProtectedSteps()))) == {10}


def test_a_checkpoint_that_could_not_be_read_is_not_deleted_as_damaged():
    newer, older = lying(1, 2, s2="corrupt")
    found = [replace(newer, read_error=OSError(5, "Input/output error")), older]
    assert not gone(apply_policy(found, RetentionPolicy(1), ProtectedSteps(), damaged_too=True))


def test_a_superseded_checkpoint_is_kept_while_read_or_pinned() -> None:
    found = lying(1, 2, 3, s1="overtaken", s2="overtaken")
    assert set(kept(apply_policy(found, RetentionPolicy(1), ProtectedSteps(being_read={1}, pinned={2})))) == {1, 2, 3}


@pytest.mark.parametrize("last", [-3, 0, 1])
def test_at_least_one_checkpoint_is_kept(last: int) -> None:
    assert set(kept(apply_policy(lying(7, 8), RetentionPolicy(last), ProtectedSteps()))) == {8}


STATES = st.sampled_from(["complete", "complete", "partial", "corrupt", "overtaken"])
STEPS = st.frozensets(st.integers(0, 12))


@given(
    st.dictionaries(st.integers(0, 12), STATES),
    st.integers(0, 4),
    st.none() | st.integers(1, 5),
    STEPS,
    STEPS,
    STEPS,
    st.booleans(),
)
def test_the_last_good_and_all_needed_checkpoints_are_never_deleted(
    states: dict[int, str],
    last: int,
    every: int | None,
    pinned: frozenset[int],
    read: frozenset[int],
    resumed: frozenset[int],
    damaged: bool,
) -> None:
    found = lying(*states, **{f"s{step}": state for step, state in states.items()})
    decided = apply_policy(
        found, RetentionPolicy(last, every), ProtectedSteps(pinned, read, resumed), damaged_too=damaged
    )
    assert [fate.checkpoint_info for fate in decided] == found
    assert all(fate.reason for fate in decided)
    stay = set(kept(decided))
    complete = sorted((step for step, state in states.items() if state == "complete"), reverse=True)
    assert set(complete[: max(1, last)]) <= stay
    assert (pinned | read) & set(states) <= stay
    assert resumed & set(complete) <= stay


@pytest.mark.parametrize(
    ("losses", "survivors"),
    [
        ("? + + + - - - -", {2, 3, 7}),
        ("+ + + - ? ? ? ?", {1, 2, 7}),  # a restarted attempt that has not reported a loss yet
        ("? - - -", {0, 3}),
        ("+ - + +", {3}),  # the loss has recovered
        ("? ? ?", {2}),
    ],
)
def test_the_checkpoints_from_before_a_non_finite_loss_are_kept(losses: str, survivors: set[int]) -> None:
    found = []
    for step, sign in enumerate(losses.split()):
        manifest = Manifest(
            "job", "", 1, step, None, 1, "", "", [], {}, {}, finite_loss={"+": True, "-": False}.get(sign)
        )
        found.insert(0, CheckpointInfo(Path(f"step-{step:06d}"), step, "complete", "", manifest))
    assert set(kept(apply_policy(found, RetentionPolicy(1), ProtectedSteps()))) == survivors
