"""Parsing --fault, and the default rank and step."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zrun.core.errors import UsageError
from zrun.drill.faults import (
    DEFAULT,
    KINDS,
    Fault,
    ScheduledFault,
    check_ranks,
    injected_faults,
    overrides,
    parse,
    parse_all,
    schedule_faults,
)

SERVED = sorted(KINDS)
OF_A_RANK = [name for name in SERVED if KINDS[name].of_a_rank]


@given(st.sampled_from(OF_A_RANK), st.none() | st.integers(0, 10**8), st.none() | st.integers(1, 10**8), st.booleans())
def test_every_kind_is_read_with_rank_and_step_in_any_order_or_neither(
    kind: str, rank: int | None, step: int | None, turned: bool
) -> None:
    parts = [f"{name}={value}" for name, value in (("rank", rank), ("step", step)) if value is not None]
    text = kind + (":" + ",".join(parts[::-1] if turned else parts) if parts else "")
    assert parse(text) == Fault(KINDS[kind], rank, step)


@given(st.text(max_size=40))
def test_whatever_is_typed_is_either_understood_or_refused_with_a_hint(text: str) -> None:
    refused: UsageError | None = None
    try:
        assert parse(text).kind.name in text
    except UsageError as error:
        refused = error
    assert refused is None or (str(refused).startswith(f"--fault {text}: ") and refused.hint)


@pytest.mark.parametrize(
    ("text", "expected", "hint"),
    [
        ("kil:rank=1", "unknown fault 'kil'", "did you mean kill?"),
        ("", "unknown fault ''", "choose from kill, exit"),
        ("kill:", "invalid option ''", "kill:rank=1,step=20"),
        ("kill:rank", "invalid option 'rank'", "kill:rank=1,step=20"),
        ("kill:rank=-1", "invalid option 'rank=-1'", "kill:rank=1,step=20"),
        ("kill:rank=1,rank=2", "invalid option 'rank=2'", "kill:rank=1,step=20"),
        ("kill:step=0", "steps count from 1", "kill:rank=1,step=20"),
        ("preempt:rank=1", "preempt does not take a rank", "preempt:step=20"),
        ("cut-off:step=3", "needs several machines", "node-loss"),
    ],
)
def test_an_invalid_fault_is_refused_with_a_hint(text: str, expected: str, hint: str) -> None:
    with pytest.raises(UsageError) as refused:
        parse(text)
    assert expected in str(refused.value)
    assert hint in refused.value.hint


def test_without_a_fault_there_is_a_kill_and_a_raise_and_with_none_there_is_nothing() -> None:
    assert [one.kind.name for one in parse_all([])] == ["kill", "raise"]
    assert parse_all(["none"]) == []
    with pytest.raises(UsageError):
        parse_all(["none", "kill"])


@given(st.integers(1, 64), st.integers(1, 10_000))
def test_faults_default_to_the_last_rank_and_evenly_spaced_steps(ranks: int, steps: int) -> None:
    kill, thrown = schedule_faults(DEFAULT, ranks, steps)
    assert (kill.rank, thrown.rank) == (ranks - 1, ranks - 1)
    assert 1 <= kill.step <= thrown.step <= steps
    assert steps < 3 or kill.step == steps // 3


def test_a_rank_or_step_out_of_range_is_refused_with_the_range() -> None:
    with pytest.raises(UsageError, match="no rank 2") as rank:
        check_ranks([parse("kill:rank=2")], 2)
    assert rank.value.hint == "the job has ranks 0 to 1"
    with pytest.raises(UsageError, match="no step 31") as step:
        schedule_faults([parse("kill:step=31")], 2, 30)
    assert "30 steps" in step.value.hint


def test_only_faults_from_within_are_handed_to_ranks_and_in_the_order_of_their_steps() -> None:
    found = schedule_faults([parse("hang:rank=0,step=9"), parse("preempt:step=5"), parse("kill:step=2")], 2, 10)
    assert [str(one) for one in found] == ["kill rank=1 step=2", "preempt step=5", "hang rank=0 step=9"]
    assert [(one.number, one.kind) for one in injected_faults(found)] == [(0, "kill"), (2, "hang")]


def test_a_checkpoint_is_read_only_where_memory_does_not_hold_the_state() -> None:
    assert overrides([ScheduledFault(0, KINDS["corrupt-checkpoint"], 1, 5)]) == ["checkpoint.memory_every=off"]
    assert overrides([ScheduledFault(0, KINDS["kill"], 1, 5)]) == []


@pytest.mark.parametrize("kind", ["hang", "spin"])
def test_a_drill_does_not_wait_for_minutes_to_end_its_own_hang(kind):
    faults = [ScheduledFault(0, KINDS[kind], 1, 5)]
    assert overrides(faults) == ["watchdog.patience=30s"]
    assert overrides(faults, patience_s=2.0) == []
