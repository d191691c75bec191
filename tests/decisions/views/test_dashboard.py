"""The dashboard's views: encoded ranks, bounded history and time by cause."""

import json
from base64 import b64decode
from typing import Any

import pytest
from tests.decisions.playbook import (
    After,
    Playbook,
    asks,
    committed,
    ended,
    fails,
    goes_on,
    heard,
    killed,
    running,
    started,
    suspects,
    verified,
)

from zrun.core.batches.batch_id import BatchId
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag, pack_rows
from zrun.decisions.events import AttemptStarted, ProtectionReported, Suspended
from zrun.decisions.views.attempt_time import Pauses
from zrun.decisions.views.dashboard import LiveReports, group_rank_exits, history_view, live_view, rank_rows
from zrun.decisions.views.goodput import goodput, time_by_cause
from zrun.decisions.views.rank_grid import MAX_UNHEALTHY, Cell, ranks_view
from zrun.decisions.views.ranks import NodeRows, pace
from zrun.decisions.views.standstill import LastProgress, Standstill
from zrun.decisions.views.status import job_summary, verdict_view
from zrun.wire.report import Protection

ALIVE = RowFlag.ALIVE | RowFlag.STEPPING


def row(rank: int, step: int = 70, flags: RowFlag = ALIVE, **more: Any) -> RankRow:
    return RankRow(
        **{
            "rank": rank,
            "pid": 9,
            "step": step,
            "phase": Phase.STEP,
            "batch": BatchId(0, step, 1),
            "progress_age_s": 0.1,
            "phase_age_s": 0.1,
            "step_s": 0.05,
            "collectives_entered": 1,
            "coll_age_s": 0.0,
            "coll_op": "none",
            "cpu_cores_used": 1.0,
            "state": "R",
            "flags": flags,
            "wait_share": 0.5,
            **more,
        }
    )


def block(*rows: RankRow, node: str = "a", **more: Any) -> NodeRows:
    return NodeRows(node, pack_rows(list(rows)), **more)


def cells(shown: dict[str, Any]) -> list[Cell]:
    return [Cell(byte) for byte in b64decode(shown["states"])]


@pytest.mark.parametrize(
    ("told", "cell"),
    [
        (row(0), Cell.STEP),
        (row(0, phase=Phase.FIRST_STEP), Cell.STARTING),
        (row(0, phase=Phase.SAVE), Cell.SAVE),
        (row(0, phase=Phase.OWN), Cell.OWN),
        (row(0, state="T", stopped_s=2.0), Cell.STOPPED),
        (row(0, flags=RowFlag.FAILED), Cell.FAILED),
        (row(0, flags=RowFlag.FINISHED), Cell.FINISHED),
        (row(0, flags=RowFlag(0)), Cell.ABSENT),
    ],
)
def test_a_rank_is_one_byte(told: RankRow, cell: Cell) -> None:
    assert cells(ranks_view([block(told)], (), 1, over=False)) == [cell]


def test_unreported_ranks_are_absent_and_those_of_a_silent_node_are_marked_silent() -> None:
    blocks = [
        block(row(0), row(1)),
        block(row(2), row(3, flags=RowFlag.FAILED), node="b", is_unreachable=True),
        NodeRows("c", b"", expected_rank_count=2),
    ]
    shown = ranks_view(blocks, [1], 6, over=False)
    assert cells(shown) == [Cell.STEP, Cell.SUSPECT, Cell.SILENT, Cell.FAILED, Cell.ABSENT, Cell.ABSENT]
    assert [one["rank"] for one in shown["unwell"]] == [3, 1, 2], "the worst first"
    assert shown["seats"] == [[0, 2, 3]]
    assert list(b64decode(shown["waits"]))[:2] == [128, 128]


def test_each_node_is_shown_with_its_own_ranks_when_rank_counts_differ() -> None:
    def layout(*blocks: NodeRows) -> Any:
        return ranks_view(blocks, (), 0, over=False)["seats"]

    first, second, last = (block(*[row(rank) for rank in ranks]) for ranks in (range(30), range(30, 40), range(40, 80)))
    assert layout(first, second, last) == [[0, 30, 1], [30, 10, 1], [40, 40, 1]]
    here, there = (block(*[row(rank) for rank in range(at, at + 8)]) for at in (0, 16))
    assert layout(here, NodeRows("b", b"", expected_rank_count=8), there) == [[0, 8, 3]]
    assert layout(here, NodeRows("b", b""), there) == [[0, 8, 1], [8, 0, 1], [16, 8, 1]]


def test_10000_ranks_take_27_kb_and_only_a_few_have_details() -> None:
    blocks = [block(*[row(rank, flags=RowFlag.FAILED) for rank in range(at, at + 100)]) for at in range(0, 10_000, 100)]
    shown = ranks_view(blocks, (), 10_000, over=False)
    assert len(json.dumps(shown)) < 30_000
    assert (len(shown["unwell"]), shown["unwell_total"]) == (MAX_UNHEALTHY, 10_000)


def test_a_row_with_a_huge_rank_number_costs_no_memory() -> None:
    assert ranks_view([block(row(0), row(4_000_000_000))], [4_000_000_000], 1, over=False)["count"] == 1


def test_the_pace_is_that_of_the_last_rank() -> None:
    told = pace([block(row(0, 71), row(1, 70, step_s=0.08)), block(row(2, 72, flags=ALIVE | RowFlag.FINISHED))])
    assert (told.ranks, told.step, told.completed_step, round(told.step_s, 3)) == (3, 70, 69, 0.08)
    assert pace([block(row(0, 71), row(1, 1, flags=RowFlag.ALIVE))]).completed_step == 0
    assert pace([]).step == 0


def crashed() -> Playbook:
    """100 s of training, of which 20 of 120 steps are lost; 2 s down; 50 s more."""
    play = running().given(verified(1, 120), committed(1, 100), After(100.0), ended("a", 1, killed(1, step=121)))
    play.given(heard("a", "failed", 1, step=120), After(2.0), heard("a", "idle", 1, step=120))
    return goes_on(play, 2, 100).given(verified(2, 160), After(50.0))


def test_time_by_cause_leaves_nothing_out() -> None:
    play = crashed()
    spent = time_by_cause(play.job, play.now, Pauses(saves={2: 3.0}))
    assert sum(spent.values()) == pytest.approx(play.now - play.job.submitted_at, abs=0.01)
    assert spent["save"] == 3.0
    assert spent["down"] >= 2.0
    assert 10 < spent["again"] < 20
    assert spent["again"] == time_by_cause(play.job, play.now)["again"]
    share = goodput(play.job, play.now, Pauses(saves={2: 3.0}))
    assert spent["train"] / sum(spent.values()) == pytest.approx(share, abs=1e-4)


def test_the_saves_of_an_attempt_that_has_lost_steps_count_once() -> None:
    play = crashed()
    spent = time_by_cause(play.job, play.now, Pauses(saves={1: 40.0}))
    assert (spent["save"], spent["again"], spent["train"]) == pytest.approx((40, 10, 100), abs=2)


@pytest.mark.parametrize("fault", ["hang", "crash"])
@pytest.mark.parametrize("pause", ["none", "save", "standstill", "suspension"])
def test_the_incident_and_the_goodput_give_one_figure_for_the_repeated_steps(fault: str, pause: str) -> None:
    """Steps 2 to 101 take a second each, and ten are lost. The teardown and the final stop are slow."""
    play = running().given(After(100.0), verified(1, 101))
    pauses = Pauses()
    if pause == "save":
        pauses = Pauses(saves={1: 300.0})
        play.given(After(300.0))
    elif pause == "suspension":
        play.given(Suspended(1, stopped=True), After(300.0), Suspended(1, stopped=False))
    elif pause == "standstill":
        play.given(After(300.0))

    if fault == "hang":
        play.given(After(2.0), suspects(1, blind_s=2.0))
        while play.job.incidents[0].suspicion:  # until the patience is over
            play.given(After(play.job.due - play.now))
    else:
        play.given(ended("a", 1, killed(1, step=102)), heard("a", "failed", 1, step=101))
    if pause == "standstill":
        pauses = Pauses(Standstill(stalled={1: LastProgress(102, 100.0)}))
    play.given(After(4.0), heard("a", "idle", 1, step=101))
    goes_on(play, 2, 91).given(After(50.0), asks("stop"), After(6.0), heard("a", "idle", 2, step=141, stopped_at=141))

    assert play.job.state == "STOPPED"
    (incident,) = history_view(play.job, pauses=pauses)["incidents"]
    spent = live_view(play.job, play.now, LiveReports(standstill=pauses.standstill, save_seconds=pauses.saves))["spent"]
    assert spent["again"] == incident["cost"]["repeated_s"] == pytest.approx(10.0, abs=0.01)
    assert spent["train"] == pytest.approx(90.0 + 50.0, abs=0.1)


def test_steps_that_a_stop_without_a_save_has_lost_are_repeated_too() -> None:
    play = running().given(
        After(100.0), verified(1, 100), asks("stop_now"), After(4.0), heard("a", "idle", 1, step=100)
    )
    goes_on(play.given(asks("resume"), heard("a", "idle", 1)), 2, 80).given(After(50.0))
    spent = time_by_cause(play.job, play.now)
    assert (spent["again"], spent["train"]) == pytest.approx((20.0, 130.0), abs=0.1)


@pytest.mark.parametrize(("has_loaded", "again_s"), [(False, 150.0), (True, 0.0)])
def test_a_start_over_loses_the_steps_of_all_earlier_attempts(has_loaded: bool, again_s: float) -> None:
    play = running().given(After(100.0), verified(1, 100), asks("restart"), heard("a", "idle", 1, step=100))
    goes_on(play, 2, 100).given(After(50.0), verified(2, 150), asks("restart"), heard("a", "idle", 2, step=150))
    protection = ProtectionReported(3, Protection(loop="plain", has_loaded=has_loaded))
    play.given(heard("a", "running", 3), started(3, None), protection, After(30.0))
    spent = time_by_cause(play.job, play.now)
    assert (spent.get("again", 0.0), spent["train"]) == pytest.approx((again_s, 180.0 - again_s), abs=0.1)


def test_an_attempt_that_only_lived_at_first_was_starting_until_its_first_step() -> None:
    play = running().given(
        verified(1, 50), After(10.0), ended("a", 1, killed(1, step=51)), heard("a", "idle", 1, step=50)
    )
    play.given(heard("a", "running", 2), AttemptStarted(2, 0, None, None), After(20.0))
    assert play.job.reason == "attempt 2 is running; no step seen yet"
    play.given(AttemptStarted(2, 51, 50, None, resumed_tier="memory"), After(5.0))
    spent = time_by_cause(play.job, play.now)
    assert spent["start"] >= 20.0
    assert "again" not in spent, "no step was lost"


def test_the_time_in_which_a_job_hangs_is_no_training() -> None:
    play = running().given(verified(1, 50), After(20.0), suspects(1, blind_s=2.0), After(18.0))
    spent = time_by_cause(play.job, play.now)
    assert spent["hang"] == pytest.approx(20.0, abs=0.1)
    assert (goodput(play.job, play.now) or 0) * sum(spent.values()) == pytest.approx(spent["train"], abs=0.1)
    play.given(After(12.0))  # patience is over: it is acted on
    assert not play.job.incidents[0].suspicion
    hung = time_by_cause(play.job, play.now)["hang"]
    play.given(heard("a", "idle", 1, step=50), After(50.0))
    assert time_by_cause(play.job, play.now)["hang"] == hung == pytest.approx(32.0, abs=0.1)


def test_secondary_failures_are_not_shown_as_failed_ranks() -> None:
    play = running()
    gone = [row(0, flags=RowFlag.FAILED), row(1, flags=RowFlag.FAILED)]
    heard_now = LiveReports(node_rows=[block(*gone)])
    assert cells(live_view(play.job, play.now, heard_now)["ranks"]) == [Cell.FAILED, Cell.FAILED], "nobody knows yet"
    play.given(ended("a", 1, killed(1, step=51)))
    shown = live_view(play.job, play.now, heard_now)
    assert cells(shown["ranks"]) == [Cell.ABSENT, Cell.FAILED]
    assert [one["state"] for one in shown["rows"]] == ["absent", "failed"]


def test_the_time_between_a_jobs_end_and_its_resume_is_shown_separately() -> None:
    play = running().given(verified(1, 50), After(10.0), asks("stop_now"), heard("a", "idle", 1, step=50))
    assert play.job.has_ended
    ended_after = sum(time_by_cause(play.job, play.now).values())
    play.given(After(100.0))
    assert sum(time_by_cause(play.job, play.now).values()) == ended_after
    play.given(asks("resume"), heard("a"), heard("a", "running", 2), After(5.0))
    assert time_by_cause(play.job, play.now)["over"] == pytest.approx(100.0, abs=0.1)


def test_live_and_history_views_are_small_plain_json_after_any_failure() -> None:
    play = crashed()
    heard_now = LiveReports([block(row(0), row(1))], total_steps=2000, metrics={"loss": 2.5}, node_snapshots=[(69, 8)])
    now, story = live_view(play.job, play.now, heard_now), history_view(play.job)
    json.dumps([now, story], allow_nan=False)
    assert (now["state"], now["step"], now["attempt"], now["memory_copy"]["step"]) == ("RUNNING", 70, 2, 69)
    assert [one["rank"] for one in now["rows"]] == [0, 1]
    assert ["ends" in one for one in story["attempts"]] == [False, False]
    assert story["incidents"][0]["headline"].startswith("rank 1: killed by SIGKILL")
    assert next(iter(story)) == next(iter(now)) == "job", "the page tells by it whose news a text is"


def test_a_non_finite_loss_is_sent_as_a_string() -> None:
    play = running()
    now = live_view(play.job, play.now, LiveReports([block(row(0))], metrics={"loss": float("nan"), "tokens_s": 5}))
    assert now["metrics"] == {"loss": "nan", "tokens_s": 5}


def test_a_suspect_is_marked_among_all_ranks() -> None:
    play = running().given(suspects(1))
    now = live_view(play.job, play.now, LiveReports([block(row(0), row(1))]))
    assert now["ranks"]["unwell"] == [{"rank": 1, "cell": Cell.SUSPECT}]


def test_equal_ends_are_reported_once_and_the_first_cause_first() -> None:
    play = fails(running(), 1, killed(1))
    groups = group_rank_exits(play.job, 1)
    assert (groups[0]["ranks"], groups[0]["cause"], groups[0]["signal"]) == ([1], True, "SIGKILL")
    with pytest.raises(IndexError):
        group_rank_exits(play.job, 7)


def test_ranks_are_picked_from_the_middle() -> None:
    told = LiveReports(
        [block(*[row(rank) for rank in range(8)]), block(*[row(rank) for rank in range(8, 16)], node="b")]
    )
    assert [(one["node"], one["rank"]) for one in rank_rows(running().job, told, 7, 2)] == [("a", 7), ("b", 8)]


def test_a_job_that_has_ended_has_the_step_of_its_verdict_and_its_list_row() -> None:
    play = running().given(verified(1, 50), asks("stop_now"), heard("a", "idle", 1, step=50))
    assert play.job.has_ended
    now = live_view(play.job, play.now, LiveReports([block(row(0, 51), row(1, 51))]))
    assert now["step"] == verdict_view(play.job)["step"] == job_summary(play.job, {})["step"] == 50
