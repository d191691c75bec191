"""Which ranks the hang detector suspects for given heartbeats, and that it reports each suspicion once."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.decisions.hangs import USUAL, F, Watch, gone, inside, row

from zrun.core.ipc.group_position import GroupPosition
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.decisions.events import Suspected, Suspended
from zrun.decisions.hang.detector import HangDetector
from zrun.decisions.hang.timeouts import LearnedTimings
from zrun.spec.job import Watchdog

USUALLY = Watchdog()


def stopped(rank: int, seconds: float, *flags: RowFlag, **more: Any) -> RankRow:
    return row(rank, more.pop("age", seconds), *flags, state="T", stopped_s=seconds, cpu_cores_used=0.0, **more)


@pytest.mark.parametrize(
    ("rows", "session", "own_code"),
    [
        ([inside(0, 9.0), row(1, 9.0)], False, True),
        ([row(0, 9.0), row(1, 9.0)], False, True),
        ([inside(0, 9.0), row(1, 9.0)], True, True),
        ([inside(0, 9.0), inside(1, 9.0)], True, False),
        ([inside(0, 9.0), inside(1, 9.0)], False, False),
        ([row(0, 9.0, F.DEVICE_STALLED), row(1, 9.0, F.DEVICE_STALLED)], False, False),
    ],
)
def test_only_a_free_rank_stalls_in_its_own_code(rows, session, own_code):
    watch = Watch(ranks=2)
    watch.judge.uses_session = session
    assert watch.named(rows).own_code is own_code


@dataclass(frozen=True)
class Situation:
    name: str
    rows: Sequence[RankRow]
    ranks: list[int] | None
    kind: str = ""
    says: str = ""
    provable: bool = False
    watchdog: Watchdog = USUALLY
    nodes: str = "aaaaaaaa"


def all_of(make: Any, ages: Sequence[float], **more: Any) -> list[RankRow]:
    return [make(rank, age, **more) for rank, age in enumerate(ages)]


SECOND = F.NODE_OTHERS_RUN
BARE: dict[str, Any] = {"collectives_entered": 0, "coll_op": "none", "coll_age_s": 0.0}
SITUATIONS = [
    # someone does not come
    Situation(
        "one of four sleeps before its all_reduce",
        [inside(0, 2.4), inside(1, 2.4), row(2, 2.5), inside(3, 2.4)],
        [2],
        "not-arrived",
        "3 of 4 ranks in all_reduce #17; rank 2 missing (phase step, step 41, batch e0-s000041-7f3a9c21)",
    ),
    Situation(
        "two of four do not come",
        [inside(0, 2.4), row(1, 2.5), row(2, 2.6), inside(3, 2.4)],
        [1, 2],
        "not-arrived",
        "2 of 4 ranks in all_reduce #17; ranks 1-2 missing (1: phase step",
    ),
    Situation(
        "it spins",
        [inside(0, 2.4), row(1, 2.5, cpu_cores_used=1.0, state="R")],
        [1],
        "not-arrived",
        "busy with 1.0 cores",
    ),
    Situation(
        "it spins on a crowded machine",
        [inside(0, 2.4), row(1, 2.5, cpu_cores_used=0.3, state="R")],
        [1],
        "not-arrived",
        "busy with 0.3 cores",
    ),
    Situation("it hangs in its loader", [inside(0, 2.4), row(1, 2.5, F.IN_LOADER)], [1], "in-loader", "data loader"),
    Situation(
        "it waits for a disk", [inside(0, 2.4), row(1, 2.5, state="D")], [1], "uninterruptible", "uninterruptible"
    ),
    Situation(
        "the recorder shows entries only",
        [row(0, 2.4, collectives_entered=17), row(1, 2.5)],
        [1],
        "not-arrived",
        "past the entry of all_reduce #17; rank 1 missing",
    ),
    Situation(
        "one is still in an earlier collective",
        [inside(0, 2.5), inside(1, 2.6, collectives_entered=16, coll_op="broadcast")],
        [1],
        "behind",
        "1 of 2 ranks in all_reduce #17; rank 1 still in broadcast #16",
    ),
    Situation(
        "an outsider that is ahead is not the absent one",
        [inside(0, 2.5), row(1, 2.5), row(2, 2.5, collectives_entered=20)],
        [1],
        "not-arrived",
    ),
    # all alike
    Situation(
        "all inside the same collective",
        all_of(inside, [2.5, 2.6]),
        [0, 1],
        "stalled-in-collective",
        "all 2 ranks in all_reduce #17",
    ),
    Situation(
        "all inside, two different ones",
        [inside(0, 2.5), inside(1, 2.5, coll_op="broadcast")],
        [0, 1],
        "mismatched",
        "rank 0 in all_reduce #17; rank 1 in broadcast #17",
    ),
    Situation(
        "send waits for recv",
        [inside(0, 2.5, coll_op="send"), inside(1, 2.5, coll_op="recv")],
        [0, 1],
        "stalled-in-collective",
    ),
    Situation(
        "all in the loader",
        [row(r, 2.5, F.IN_LOADER) for r in range(4)],
        [0, 1, 2, 3],
        "all-in-loader",
        "all 4 ranks in the data loader",
    ),
    Situation("all stuck outside, idle", all_of(row, [2.5] * 3), [0, 1, 2], "all-stuck", "none in a collective"),
    Situation(
        "all stuck, one of them in state D", [row(0, 2.5), row(1, 2.5, state="D"), row(2, 2.5)], [1], "uninterruptible"
    ),
    Situation("the only rank sleeps", [row(0, 2.5)], [0], "all-stuck", "the only rank"),
    Situation("all spin: a longer wait", all_of(row, [3.1] * 2, cpu_cores_used=1.0, state="R"), [0, 1], "all-stuck"),
    Situation("all spin: not yet", all_of(row, [2.5] * 2, cpu_cores_used=1.0, state="R"), None),
    Situation(
        "all spin and one holds its interpreter",
        [row(0, 2.5, cpu_cores_used=1.0), row(1, 2.5, F.GIL_HELD, cpu_cores_used=1.0)],
        [1],
        "gil-held",
        "interpreter blocked (GIL)",
    ),
    Situation(
        "all stuck, one holds its interpreter",
        [row(0, 2.5), row(1, 2.5, F.GIL_HELD), row(2, 2.5)],
        [1],
        "gil-held",
        "rank 1 behind",
    ),
    # what its own state says
    Situation(
        "native code holds the interpreter",
        [inside(0, 2.4), row(1, 2.5, F.GIL_HELD)],
        [1],
        "gil-held",
        "rank 1 missing (phase step, step 41, batch e0-s000041-7f3a9c21, alive, interpreter blocked (GIL))",
    ),
    Situation(
        "one of two absent ones holds its interpreter",
        [inside(0, 2.4), row(1, 2.5, F.GIL_HELD), row(2, 2.5)],
        [1, 2],
        "not-arrived",
    ),
    Situation(
        "both absent ones wait for a disk",
        [inside(0, 2.4), row(1, 2.5, state="D"), row(2, 2.5, state="D")],
        [1, 2],
        "uninterruptible",
    ),
    Situation("the interpreter is held under the limit", [inside(0, 1.8), row(1, 1.9, F.GIL_HELD)], None),
    Situation("the only rank holds its interpreter", [row(0, 2.5, F.GIL_HELD, cpu_cores_used=1.0)], [0], "gil-held"),
    # slow but moving
    Situation(
        "it moves and does not come",
        [inside(0, 12.0), row(1, 0.3)],
        [1],
        "slow",
        "rank 0 of 2 ranks have waited 12.0 s in all_reduce #17; rank 1 is making progress but has not arrived",
    ),
    Situation("it moves and others have not waited long", [inside(0, 8.0), row(1, 0.3)], None),
    Situation("it moves in its eval", [inside(0, 60.0), row(1, 0.3, phase=Phase.EVAL)], None),
    # signs that contradict each other
    Situation(
        "all that are outside came further",
        [inside(0, 2.5), row(1, 2.5, collectives_entered=20)],
        [0, 1],
        "inconclusive",
        "with no clear cause: rank 1 advanced beyond the others",
    ),
    # without the recorder
    Situation(
        "no recorder, one is a step behind",
        [replace(row(0, 2.4, step=42), flags=F.ALIVE, **BARE), replace(row(1, 2.5), flags=F.ALIVE, **BARE)],
        [1],
        "behind",
        "rank 1 behind: no progress for 2.5 s (phase step, step 41",
    ),
    Situation(
        "no recorder, all at one step",
        [replace(row(r, 2.5), flags=F.ALIVE, **BARE) for r in range(2)],
        [0, 1],
        "all-stuck",
    ),
    # stopped
    Situation(
        "a stopped rank",
        [inside(0, 0.4), stopped(1, 0.6, SECOND)],
        [1],
        "stopped",
        "rank 1 stopped by a signal (phase step, step 41, batch e0-s000041-7f3a9c21, stopped for 0.6 s); 1 of 2 ranks "
        "in all_reduce #17",
        provable=True,
    ),
    Situation(
        "stopped inside the collective",
        [inside(0, 0.4), stopped(1, 0.6, F.IN_COLLECTIVE, collectives_entered=17), stopped(2, 0.6, F.IN_COLLECTIVE)],
        [1, 2],
        "stopped",
        "2 of 3 ranks in all_reduce #17",
        provable=True,
    ),
    Situation(
        "a node's only rank is stopped beside a frozen node",
        [inside(0, 2.6), stopped(1, 2.7), stopped(2, 2.7), stopped(3, 2.7)],
        [1, 2, 3],
        "stopped",
        provable=True,
        nodes="abbc",
    ),
    Situation("stopped, seen only by its neighbour", [inside(0, 0.4), stopped(1, 0.6)], [1], "stopped", provable=True),
    Situation("stopped for a moment", [inside(0, 0.4), stopped(1, 0.4, SECOND)], None),
    Situation(
        "a node of two is frozen",
        [inside(0, 2.6), inside(1, 2.6), stopped(2, 2.7, age=3.0), stopped(3, 2.7)],
        [2, 3],
        "node-frozen",
        "node b is frozen: all its ranks (ranks 2-3) stopped by a signal",
        provable=True,
        nodes="aabb",
    ),
    Situation(
        "one rank of the other node",
        [inside(0, 2.6), inside(1, 2.6), inside(2, 2.6), stopped(3, 2.7, SECOND)],
        [3],
        "stopped",
        provable=True,
        nodes="aabb",
    ),
    Situation(
        "stopped in set-up",
        [row(0, 0.6, phase=Phase.SETUP, step=0), stopped(1, 0.6, SECOND, phase=Phase.SETUP, step=0)],
        [1],
        "stopped",
        provable=True,
    ),
    Situation(
        "two of three stopped",
        [inside(0, 0.4), stopped(1, 0.9, SECOND), stopped(2, 0.9, SECOND)],
        [1, 2],
        "stopped",
        "ranks 1-2 stopped",
        provable=True,
    ),
    Situation("a node that a scheduler may be suspending", [inside(0, 0.9), stopped(1, 0.9)], None, nodes="ab"),
    Situation(
        "a node's only rank that stays stopped",
        [inside(0, 2.6), stopped(1, 2.7)],
        [1],
        "stopped",
        "rank 1 stopped by a signal",
        provable=True,
        nodes="ab",
    ),
    # slow but not hung
    Situation("healthy", all_of(row, [0.01, 0.04], cpu_cores_used=0.9), None),
    Situation("waiting under the limit", [inside(0, 1.8), row(1, 1.9)], None),
    Situation(
        "long since a step, but collectives go on", [row(0, 30.0, coll_age_s=0.1), row(1, 30.0, coll_age_s=0.2)], None
    ),
    Situation("one of two absent ranks still moves", [inside(0, 9.0), row(1, 9.0), row(2, 0.2)], None),
    Situation("files are moving", [inside(0, 2.4), row(1, 2.5, F.IO_MOVING)], [1], "not-arrived"),
    Situation(
        "a phase of the script's own past its limit",
        [row(0, 50.0, phase=Phase.OWN), inside(1, 50.0)],
        [0],
        "not-arrived",
        "phase tokenize",
        watchdog=Watchdog(phases_s={"tokenize": 40.0, "pack": 3600.0}),
    ),
    Situation(
        "a long set-up", [row(0, 20.0, phase=Phase.SETUP, step=0), inside(1, 20.0, phase=Phase.SETUP, step=0)], None
    ),
    Situation(
        "set-up without end",
        [row(0, 31.0, phase=Phase.SETUP, step=0), inside(1, 31.0, phase=Phase.SETUP, step=0)],
        [0],
        "not-arrived",
        "phase setup",
        watchdog=Watchdog(setup_s=30.0),
    ),
    Situation("a long save on rank 0", [row(0, 20.0, phase=Phase.SAVE), inside(1, 20.0)], None),
    Situation(
        "a save without end",
        [row(0, 31.0, phase=Phase.SAVE), inside(1, 31.0)],
        [0],
        "not-arrived",
        "phase save",
        watchdog=Watchdog(save_s=30.0),
    ),
    Situation("an eval of 15 s", [row(0, 15.0, phase=Phase.EVAL), inside(1, 15.0)], None),
    Situation(
        "an eval past its stated limit",
        [row(0, 15.0, phase=Phase.EVAL), inside(1, 15.0)],
        [0],
        "not-arrived",
        watchdog=Watchdog(eval_s=10.0),
    ),
    Situation(
        "one compiles its first step",
        [
            inside(0, 15.0, phase=Phase.FIRST_STEP, step=1),
            row(1, 15.0, phase=Phase.FIRST_STEP, step=1, cpu_cores_used=1.0),
        ],
        None,
    ),
    Situation(
        "the first step never ends",
        [inside(0, 21.0, phase=Phase.FIRST_STEP, step=1), row(1, 21.0, phase=Phase.FIRST_STEP, step=1)],
        [1],
        "not-arrived",
        watchdog=Watchdog(first_step_s=20.0),
    ),
    Situation(
        "set-up computes without steps", all_of(row, [3600.0] * 2, phase=Phase.SETUP, step=0, cpu_cores_used=1.0), None
    ),
    Situation(
        "a phase of the script's own",
        [row(0, 50.0, F.ACTIVE, phase=Phase.OWN), inside(1, 50.0)],
        None,
        watchdog=Watchdog(phases_s={"tokenize": 3600.0}),
    ),
    Situation("a rank has raised", [inside(0, 9.0), row(1, 9.0, F.ERROR_REPORT)], None),
    Situation("a rank is dead", [inside(0, 9.0), row(1, 9.0, F.FAILED)], None),
    Situation("the watchdog is off", [inside(0, 9.0), row(1, 9.0)], None, watchdog=Watchdog(enabled=False)),
    Situation("a stated step limit", [inside(0, 9.0), row(1, 9.0)], None, watchdog=Watchdog(step_s=10.0)),
]


@pytest.mark.parametrize("situation", SITUATIONS, ids=lambda s: s.name)
def test_the_expected_ranks_are_suspected(situation: Situation) -> None:
    watch = Watch(situation.watchdog, ranks=len(situation.rows))
    if situation.ranks is None:
        assert watch.look(situation.rows, nodes=situation.nodes) == []
        return
    found = watch.named(situation.rows, nodes=situation.nodes)
    assert found.ranks == situation.ranks
    assert found.kind == situation.kind
    assert found.provable is situation.provable
    assert situation.says in found.roll_call
    assert found.because
    assert found.node == situation.nodes[found.ranks[0]]


def test_a_sleeping_rank_is_named_within_five_seconds_at_steps_of_50_ms() -> None:
    watch = Watch(ranks=2)
    hung_at, began = watch.now, watch.now
    reported = [row(0, 0.0), row(1, 0.0)]
    while True:
        if watch.now - began >= 1.0:  # one report a second
            began = watch.now
            reported = [inside(0, watch.now - hung_at), row(1, watch.now - hung_at)]
        if watch.look(reported):
            break
    assert watch.now - hung_at <= 3.5


def test_file_activity_does_not_delay_a_suspicion_and_is_reported_with_it() -> None:
    watch = Watch(Watchdog(patience_s=30.0), ranks=2)
    assert watch.named([inside(0, 2.4, cpu_cores_used=0.0), row(1, 2.5, F.IO_MOVING)]).busy
    assert watch.look([inside(0, 3.4), row(1, 3.5, F.ACTIVE)], after=1.0) == [], "reading has its pauses"
    [found] = watch.look([inside(0, 6.4), row(1, 6.5)], after=3.0)
    assert isinstance(found, Suspected)
    assert (found.ranks, found.busy, found.cleared) == ([1], False, False)


def test_a_stack_inside_a_save_or_a_compilation_stops_a_patience_that_the_user_has_set() -> None:
    assert not Watch(ranks=2).named([inside(0, 2.4), row(1, 2.5, F.AT_WORK)]).busy
    watch = Watch(Watchdog(patience_s=30.0), ranks=2)
    found = watch.named([inside(0, 2.4), row(1, 2.5, F.AT_WORK)])
    assert found.busy
    assert "rank 1 is saving, compiling or evaluating, according to the stack" in found.because


def test_ranks_that_compute_while_nobody_waits_are_named_and_not_ended_soon() -> None:
    """Games are played, or numbers computed from a whole epoch; in a collective it would be a hang."""
    computing = Watch(ranks=2).named(all_of(row, [3.1] * 2, cpu_cores_used=1.0))
    assert computing.busy
    computing = Watch(Watchdog(patience_s=30.0), ranks=2).named(all_of(row, [3.1] * 2, cpu_cores_used=1.0))
    assert computing.busy
    assert "the CPU is busy, and no rank is waiting for ranks 0-1" in computing.because
    assert not Watch(ranks=2).named(all_of(inside, [3.1] * 2, cpu_cores_used=1.0)).busy
    assert not Watch(ranks=2).named(all_of(row, [3.1] * 2, cpu_cores_used=0.0)).busy


def test_of_ranks_without_a_common_collective_the_one_that_stalls_is_named_and_no_slower_one() -> None:
    alone = [row(0, 0.1, step=60, **BARE), row(1, 2.5, step=90, **BARE)]
    found = Watch(ranks=2).named(alone)
    assert found.ranks == [1]
    assert found.roll_call.startswith("rank 1 without progress for 2.5 s")


def test_before_the_first_collective_all_stalled_ranks_are_named_and_not_only_the_first() -> None:
    meeting: dict[str, Any] = {"phase": Phase.SETUP, "step": 0, **BARE}
    watch = Watch(Watchdog(setup_s=30.0), warm=False)
    assert watch.look([row(0, 30.1, **meeting), row(1, 29.9, **meeting)]) == []
    assert watch.named([row(0, 30.4, **meeting), row(1, 30.2, **meeting)]).ranks == [0, 1]


def test_the_only_rank_of_a_job_can_hang_in_its_loader() -> None:
    found = Watch(ranks=1).named([row(0, 2.5, F.IN_LOADER, **BARE)])
    assert found.kind == "all-in-loader"
    assert found.roll_call.startswith("the only rank in the data loader for 2.5 s")


def test_a_suspicion_states_its_confidence() -> None:
    assert Watch(ranks=2).named([inside(0, 2.4), row(1, 2.5)]).confidence == "likely"
    assert Watch(ranks=2).named([inside(0, 0.4), stopped(1, 0.6, SECOND)]).confidence == "proved"
    bare = [replace(row(r, 2.5), flags=F.ALIVE, **BARE) for r in range(2)]
    assert Watch(ranks=2).named(bare).confidence == "unsure"


def test_a_slow_rank_is_cleared_when_the_others_stop_waiting() -> None:
    watch = Watch(ranks=2)
    watch.named([inside(0, 12.0), row(1, 0.3)])
    assert watch.look([inside(0, 13.0), row(1, 0.3)], after=1.0) == []
    [back] = watch.look([row(0, 0.2, step=42), row(1, 0.2, step=42)], after=1.0)
    assert isinstance(back, Suspected)
    assert back.cleared
    assert watch.judge.learned_timings().pauses_s == ()


def test_a_slow_rank_that_then_stalls_is_reported_again() -> None:
    watch = Watch(ranks=2)
    watch.named([inside(0, 12.0), row(1, 0.3)])
    [found] = watch.look([inside(0, 15.0), row(1, 3.3, F.IO_MOVING)], after=3.0)
    assert isinstance(found, Suspected)
    assert (found.kind, found.busy) == ("not-arrived", True)


STUCK = GroupPosition(7, 5, "all_reduce", 8, is_inside_collective=True, is_caller_blocked=True)


def crossed(blocking: bool) -> dict[int, list[GroupPosition]]:
    """Ranks 0 and 1 wait for each other in two groups."""
    return {
        0: [
            GroupPosition(8, 4, "all_reduce", 8, is_inside_collective=False),
            replace(STUCK, is_caller_blocked=blocking),
        ],
        1: [
            GroupPosition(7, 4, "all_reduce", 8, is_inside_collective=False),
            replace(STUCK, group=8, is_caller_blocked=blocking),
        ],
    }


@pytest.mark.parametrize(("blocking", "cpu", "proved"), [(True, 0.0, True), (True, 0.9, False), (False, 0.0, False)])
def test_a_deadlock_is_proved_only_of_idle_ranks_that_can_do_nothing_else(
    blocking: bool, cpu: float, proved: bool
) -> None:
    watch = Watch(ranks=2)
    rows = {rank: inside(rank, 2.5, cpu_cores_used=cpu) for rank in range(2)}
    watch.now += 0.25
    ages, nodes = dict.fromkeys(rows, 0.0), dict.fromkeys(rows, "a")
    [found] = watch.judge.check_ranks(rows, watch.now, ages, nodes, 0, None, crossed(blocking))
    assert isinstance(found, Suspected)
    assert (found.kind, found.ranks, found.provable) == ("deadlock", [0, 1], proved)


@pytest.mark.parametrize("phase", [Phase.OWN, Phase.EVAL, Phase.EXIT])
def test_ranks_in_different_collectives_are_named_though_one_is_in_a_phase_that_may_take_long(phase: Phase) -> None:
    """It left the loop early and is in the barrier at the script's end, the others are in the next step."""
    watch = Watch(ranks=2)
    rows = {0: inside(0, 2.5), 1: inside(1, 2.5, phase=phase, coll_op="barrier")}
    watch.now += 0.25
    ages, nodes = dict.fromkeys(rows, 0.0), dict.fromkeys(rows, "a")
    [found] = watch.judge.check_ranks(
        rows, watch.now, ages, nodes, 0, None, {0: [STUCK], 1: [replace(STUCK, op="barrier")]}
    )
    assert isinstance(found, Suspected)
    assert (found.kind, found.ranks, found.provable) == ("mismatched", [0, 1], True)


def test_a_proved_hang_is_not_explained_by_files_that_moved_before_it() -> None:
    watch = Watch(ranks=2)
    assert watch.look([row(rank, 0.01, F.IO_MOVING) for rank in range(2)]) == []
    rows = {0: inside(0, 2.5), 1: inside(1, 2.5, coll_op="barrier")}
    watch.now += 2.5
    ages = dict.fromkeys(rows, 0.0)
    nodes = dict.fromkeys(rows, "a")
    [found] = watch.judge.check_ranks(
        rows, watch.now, ages, nodes, 0, None, {0: [STUCK], 1: [replace(STUCK, op="barrier")]}
    )
    assert isinstance(found, Suspected)
    assert found.provable
    assert [reason for reason in found.because if "files" in reason] == []


@settings(max_examples=80, deadline=None)
@given(st.data())
def test_naming_does_not_depend_on_the_numbers_of_ranks(data: st.DataObject) -> None:
    """Any rows, with any standings: the same ranks are named when all of them are numbered anew."""
    count = data.draw(st.integers(1, 5))
    flags = st.sampled_from([F(0), F.IN_COLLECTIVE, F.GIL_HELD, F.IN_LOADER, F.IO_MOVING])
    rows = [
        row(
            rank,
            data.draw(st.sampled_from([0.2, 2.5, 12.0])),
            data.draw(flags),
            collectives_entered=data.draw(st.integers(15, 17)),
            cpu_cores_used=data.draw(st.sampled_from([0.0, 1.0])),
            state=data.draw(st.sampled_from("RSD")),
            coll_op=data.draw(st.sampled_from(["all_reduce", "send"])),
        )
        for rank in range(count)
    ]
    one = st.builds(
        GroupPosition,
        st.integers(1, 2),
        st.integers(1, 3),
        st.sampled_from(["all_reduce", "broadcast"]),
        st.just(8),
        st.booleans(),
        st.booleans(),
    )
    at = {r.rank: data.draw(st.lists(one, max_size=2, unique_by=lambda s: s.group)) for r in rows}
    order = data.draw(st.permutations(range(count)))
    first, second = (
        _named(rows, at),
        _named([replace(r, rank=order[r.rank]) for r in rows], {order[rank]: here for rank, here in at.items()}),
    )
    assert (first is None) is (second is None)
    if first is not None and second is not None:
        assert {order[rank] for rank in first.ranks} == set(second.ranks)
        assert (first.kind, first.provable, first.busy) == (second.kind, second.provable, second.busy)


def test_all_ranks_in_a_collective_that_others_left_are_named() -> None:
    def at(first: bool, second: bool | None = None) -> list[GroupPosition]:
        told = [GroupPosition(1, 1, "all_reduce", 8, is_inside_collective=first)]
        return told if second is None else [*told, GroupPosition(2, 1, "all_reduce", 8, is_inside_collective=second)]

    rows = [row(rank, 2.5) for rank in range(4)]
    found = _named(rows, {0: at(False, False), 1: at(False, False), 2: at(False, True), 3: at(True)})
    assert found is not None
    assert (found.kind, found.ranks) == ("inconclusive", [0, 1, 2, 3])


def _named(rows: Sequence[RankRow], at: Mapping[int, Sequence[GroupPosition]]) -> Suspected | None:
    watch = Watch(ranks=len(rows))
    by_rank = {r.rank: r for r in rows}
    found = watch.judge.check_ranks(
        by_rank, watch.now + 0.25, dict.fromkeys(by_rank, 0.0), dict.fromkeys(by_rank, "a"), 0, None, at
    )
    return found[0] if found and isinstance(found[0], Suspected) else None


def test_what_the_waiting_ranks_print_does_not_make_the_suspect_busy() -> None:
    watch = Watch(ranks=2)
    printing = RowFlag.IO_MOVING | RowFlag.IN_COLLECTIVE
    assert not watch.named([row(0, 2.4, printing, collectives_entered=17), row(1, 2.5)]).busy


def test_an_unobservable_rank_causes_no_suspicion() -> None:
    watch = Watch(ranks=2)
    assert watch.look([row(0, 900.0, RowFlag.UNSEEN), inside(1, 900.0)], after=900.0) == []


def test_an_unobserved_exit_does_not_hide_a_hang_of_other_ranks() -> None:
    watch = Watch(ranks=2)
    unseen = replace(gone(1), flags=F.FINISHED | F.RECORDER | F.UNSEEN)
    assert watch.named([row(0, 1801.0), unseen]).ranks == [0]


def test_a_suspicion_is_withdrawn_when_the_suspect_moves() -> None:
    watch = Watch(ranks=2)
    watch.named([inside(0, 2.4), row(1, 2.5)])
    assert watch.judge.active_suspicion is not None
    [back] = watch.look([row(0, 0.1, step=42), row(1, 0.2, step=42)], after=3.0)
    assert isinstance(back, Suspected)
    assert back.cleared
    assert back.ranks == [1]
    assert 5.0 < back.blind_s < 7.0
    assert watch.judge.active_suspicion is None
    assert watch.named([inside(0, 2.4), row(1, 2.5)]).ranks == [1]


def test_a_suspicion_persists_while_no_reports_arrive() -> None:
    watch = Watch(ranks=2)
    hung = [inside(0, 2.4), row(1, 2.5)]
    watch.named(hung)
    assert watch.look(hung, stale=9.0) == []
    assert watch.judge.active_suspicion is not None


def test_stale_rows_cause_no_suspicion() -> None:
    assert Watch(ranks=2).look([inside(0, 9.0), row(1, 9.0)], stale=3.0) == []


def test_one_silent_node_is_left_to_its_lease() -> None:
    watch = Watch(ranks=2)
    rows = {0: inside(0, 9.0), 1: row(1, 9.0)}
    assert watch.judge.check_ranks(rows, watch.now + 9.0, {0: 0.0, 1: 9.0}, {0: "a", 1: "b"}, 0) == []


def test_proof_sharpens_a_suspicion() -> None:
    watch = Watch(ranks=2)
    assert not watch.named([inside(0, 2.4), row(1, 2.5)]).provable
    assert watch.named([inside(0, 3.4), stopped(1, 0.8, SECOND, age=3.5)]).provable


def test_a_continued_ranks_timer_restarts() -> None:
    watch = Watch(ranks=2)
    watch.named([inside(0, 8.0), stopped(1, 8.0, SECOND)])
    [back] = watch.look([inside(0, 8.3), row(1, 8.3)])
    assert isinstance(back, Suspected)
    assert back.cleared
    assert watch.look([inside(0, 9.3), row(1, 9.3)], after=1.0) == []
    assert watch.look([row(0, 0.1, step=42), row(1, 0.1, step=42)], after=0.5) == []


def test_all_ranks_stopped_is_a_suspend_and_no_hang() -> None:
    watch = Watch(ranks=2)
    assert watch.look([stopped(0, 0.7), stopped(1, 0.7)]) == [Suspended(1, stopped=True)]
    assert watch.look([stopped(0, 600.0), stopped(1, 600.0)], after=600.0) == []
    straddling = [row(0, 601.0), stopped(1, 601.0, SECOND)]
    assert watch.look(straddling) == [Suspended(1, stopped=False)]
    assert watch.look(straddling) == []
    assert watch.look([inside(0, 602.0), row(1, 602.0)], after=1.0) == []
    assert watch.look([row(0, 0.1, step=42), row(1, 0.1, step=42)], after=1.0) == []


def test_one_that_stays_stopped_after_a_suspend_is_named() -> None:
    watch = Watch(ranks=2)
    watch.look([stopped(0, 0.7), stopped(1, 0.7)])
    watch.look([row(0, 9.0), stopped(1, 9.0, SECOND)])
    [found] = watch.look([inside(0, 11.0), stopped(1, 11.0, SECOND)], after=2.0)
    assert isinstance(found, Suspected)
    assert found.kind == "stopped"


def test_an_early_exit_is_named_after_the_exit_window() -> None:
    watch = Watch(ranks=2)
    assert watch.look([inside(0, 0.2), gone(1)]) == []
    assert watch.look([inside(0, 4.2), gone(1)], after=4.0) == []
    found = watch.named([inside(0, 5.6), gone(1)], after=1.5)
    assert (found.kind, found.ranks, found.provable) == ("early-exit", [1], True)
    assert "rank 1 ended with code 0 before the others" in found.roll_call
    assert "1 of 2 ranks in all_reduce #17" in found.roll_call


def test_the_last_rank_may_take_its_time_outside_collectives() -> None:
    watch = Watch(ranks=2)
    for age in (0.2, 6.0, 20.0):
        assert watch.look([row(0, age, phase=Phase.EXIT, cpu_cores_used=0.5), gone(1)], after=6.0) == []


@pytest.mark.parametrize("cpu", [0.0, 1.0])
def test_the_last_ranks_work_after_the_others_exit_has_no_step_limit(cpu: float) -> None:
    """It uploads, or tests the model, and never said that training is over."""
    watch = Watch(ranks=2)
    for age in (3.0, 300.0, 1500.0):
        found = watch.look([row(0, age, cpu_cores_used=cpu), gone(1)], after=300.0)
        assert [event.stall.is_early for event in found] == [True] * (age == 300.0 and not cpu)
    assert watch.named([row(0, 1801.0, cpu_cores_used=0.0), gone(1)]).ranks == [0]


def test_a_last_test_after_the_session_may_take_longer_than_a_process_to_exit() -> None:
    leaving = {"phase": Phase.EXIT, "cpu_cores_used": 1.0}
    assert Watch(ranks=2).look([row(0, 1700.0, **leaving), inside(1, 1700.0, **leaving)]) == []
    assert Watch(ranks=2).named([inside(r, 91.0, **leaving) for r in (0, 1)]).kind == "stalled-in-collective"
    long = Watch(Watchdog(exit_s=7200.0), ranks=2)
    assert long.look(all_of(row, [7000.0] * 2, **leaving)) == []


def test_a_process_that_stays_after_its_script_is_no_hang() -> None:
    watch = Watch(ranks=2)
    for age in (1.0, 100.0, 300.0):
        assert watch.look([row(0, age, phase=Phase.DONE), gone(1)], after=100.0) == []


def test_ranks_that_exit_together_do_not_exit_early() -> None:
    watch = Watch(ranks=2)
    watch.look([inside(0, 0.2, phase=Phase.EXIT), gone(1)])
    assert watch.look([inside(0, 20.0, phase=Phase.EXIT), gone(1)], after=20.0) == []


def test_the_detector_says_when_it_has_no_recorder() -> None:
    bare = [replace(row(0, 2.4, step=42), flags=F.ALIVE), replace(row(1, 2.5), flags=F.ALIVE)]
    assert any("not recorded" in reason for reason in Watch(ranks=2).named(bare).because)


def test_the_limit_and_its_source_are_among_the_reasons() -> None:
    found = Watch(ranks=2).named([inside(0, 2.4), row(1, 2.5)])
    assert "the limit of this phase is 2 s (watchdog.min_step" in found.because[0]
    assert "rank 0 blocked waiting for it" in found.because


def test_a_hang_right_after_the_warm_up_is_seen() -> None:
    watch = Watch(ranks=2, warm=False)
    watch.look([row(r, 0.1, phase=Phase.FIRST_STEP, step=1, collectives_entered=0) for r in range(2)])
    assert watch.named([inside(0, 2.4, step=5), row(1, 2.5, step=5)]).ranks == [1]


def test_a_slow_second_step_is_given_more_time() -> None:
    watch = Watch(ranks=2, warm=False)
    watch.look([row(r, 0.1, phase=Phase.FIRST_STEP, step=1, collectives_entered=0) for r in range(2)])
    assert watch.look([inside(0, 25.0, step=2), row(1, 25.0, step=2)]) == []
    assert watch.look([inside(0, 31.0, step=2), row(1, 31.0, step=2)]) != []


def test_what_was_learned_reaches_the_next_attempt() -> None:
    watch = Watch(ranks=2)
    judge = HangDetector(Watchdog(), 2, watch.judge.learned_timings())
    rows = {0: inside(0, 9.0, step=42), 1: row(1, 9.0, step=42)}
    [found] = judge.check_ranks(rows, 1.0, {0: 0.0, 1: 0.0}, {0: "a", 1: "a"}, 41)
    assert isinstance(found, Suspected)
    assert found.attempt == 2
    assert judge.learned_timings() == LearnedTimings(
        step_s=watch.judge.learned_timings().step_s, warm_s=watch.judge.learned_timings().warm_s
    )


def test_pauses_that_repeat_are_learned() -> None:
    watch = Watch(ranks=2)
    for step in (50, 60):
        watch.named([inside(0, 2.4, step=step), row(1, 2.5, step=step)])
        watch.look([row(0, 0.1, step=step + 1), row(1, 0.1, step=step + 1)], after=10.0)
    assert watch.look([inside(0, 9.0, step=70), row(1, 9.0, step=70)]) == []


def test_many_absent_ranks_make_one_line() -> None:
    found = Watch(ranks=64).look([inside(r, 2.5) if r % 2 else row(r, 2.5) for r in range(64)], nodes="a" * 64)
    assert isinstance(found[0], Suspected)
    assert "and 28 more" in found[0].roll_call
    assert len(found[0].roll_call) < 700


@settings(max_examples=60, deadline=None)
@given(st.data())
def test_healthy_ranks_with_jitter_are_never_suspected(data: st.DataObject) -> None:
    """A seeded run: steps of 20 ms to 3 s, one report a second from each node, evals and saves in between."""
    random = data.draw(st.randoms(use_true_random=False))
    ranks = random.randint(1, 4)
    mean = random.choice([0.02, 0.05, 0.3, 1.0, 3.0])
    watch = Watch(warm=False)
    step, sequence, now = 0, 0, 0.0
    newest: Mapping[int, RankRow] = {}
    for tick in range(120):
        now += 0.25
        if tick % 4 == 0:
            before, step = step, step + max(1, int(1.0 / mean)) if tick else 1
            sequence += (step - before) * 3
            phase = Phase.FIRST_STEP if step == 1 else random.choice([Phase.STEP] * 8 + [Phase.EVAL, Phase.SAVE])
            slow = random.uniform(0, 1.4 * max(mean, 1.0)) if phase is Phase.STEP else random.uniform(0, 20)
            late = random.randrange(ranks)
            newest = {
                r: replace(
                    row(r, slow, step=step, phase=phase, step_s=mean * random.uniform(0.7, 1.6)),
                    collectives_entered=sequence - (r == late),
                    flags=USUAL | (F(0) if r == late else F.IN_COLLECTIVE),
                    cpu_cores_used=random.choice([0.0, 0.5, 1.0]),
                    state=random.choice("RSD"),
                )
                for r in range(ranks)
            }
        found = watch.judge.check_ranks(newest, now, dict.fromkeys(newest, 0.0), dict.fromkeys(newest, "a"), 0)
        assert found == []
