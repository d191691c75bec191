"""Reports become events exactly once, and silence detection discounts coordinator stalls."""

import asyncio
import json
from typing import Any

import pytest
from tests.support.coordinator.world import block, world

from zrun.coordinator import quiet_nodes, recovery
from zrun.coordinator.api.agents import handle_frame, register_connection, unregister_connection
from zrun.coordinator.cluster import startup
from zrun.coordinator.cluster.scheduler import RETURN_S
from zrun.coordinator.jobs.clock import MachineClock, SilenceClock
from zrun.coordinator.jobs.record import parse_timestamp
from zrun.coordinator.nodes.attempt_progress import VERIFY_EVERY_S
from zrun.coordinator.nodes.attempt_start import ALIVE_S
from zrun.coordinator.nodes.orders import OUTBOX_FRAMES, Link, OrderBook
from zrun.coordinator.quiet_nodes import IDLE_TIMEOUT_S
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RowFlag
from zrun.core.release import stamp
from zrun.decisions.events import (
    AttemptStarted,
    CheckpointCommitted,
    Command,
    DurationOver,
    Event,
    NodeGone,
    NodeHeard,
    NodeSilent,
    ProgressVerified,
    RankEnded,
    SaveFailed,
    Suspected,
)
from zrun.spec.job import Resources, Watchdog
from zrun.wire.frames import encode
from zrun.wire.order import JobOrder, Leave
from zrun.wire.report import CheckpointInfo, Doing, Hello, JobReport, NodeReport, Vitals

__all__ = ["world"]


def kinds(events: list[Event]) -> list[type]:
    return [type(event) for event in events]


def test_the_first_report_starts_the_attempt_and_a_heartbeat_adds_no_event(world: Any) -> None:
    one = world()
    assert kinds(one.say()) == [NodeHeard]
    assert one.job.state.attempt == 1
    assert one.cluster.order_book.nodes["n1"].jobs["toy-0001"].run is not None
    assert kinds(one.say(doing=Doing.STARTING)) == [NodeHeard]
    assert kinds(one.say(rows=block(1))) == [NodeHeard]
    assert one.say(rows=block(1)) == []
    assert one.say(rows=block(1, progress_age_s=0.4)) == []


def test_an_embedded_coordinator_gives_its_job_all_available_resources(world: Any) -> None:
    """Whether that is enough says the agent, in words, before anything starts."""
    one = world(counted=False, resources=Resources(gpus=8, memory_bytes=1 << 60))
    assert kinds(one.say()) == [NodeHeard]
    assert one.job.state.attempt == 1
    assert one.job.state.latest_attempt.assignments[0].devices is None


def test_the_attempt_has_started_when_every_rank_has_completed_a_step(world: Any) -> None:
    one = world()
    one.say()
    one.say(rows=block(1))
    assert one.say(rows=block(5, others=1), resumed_step=3, resumed_from="/c/step-000003") == []
    events = one.say(
        rows=block(5), resumed_step=3, resumed_from="/c/step-000003", skipped=[{"path": "p", "reason": "r"}]
    )
    assert events == [AttemptStarted(1, 4, 3, "/c/step-000003", [{"path": "p", "reason": "r"}]), ProgressVerified(1, 4)]


def test_an_attempt_with_a_session_starts_only_once_its_resume_step_is_known(world: Any) -> None:
    one = world()
    one.say()
    assert AttemptStarted not in kinds(one.say(rows=block(5)))
    assert AttemptStarted(1, 4, 3, "/c/step-000003") in one.say(
        rows=block(5), resumed_step=3, resumed_from="/c/step-000003"
    )


def after_a_checkpoint(world):
    one = world()
    one.say()
    one.say(rows=block(1), checkpoints=[CheckpointInfo(0, "b", "/c/step-000000", 9, 0.1)])
    return one


def starts(events):
    return [(event.first_step, event.resumed_step) for event in events if isinstance(event, AttemptStarted)]


def test_steps_before_a_session_s_restore_are_no_start_from_step_1(world: Any) -> None:
    one = after_a_checkpoint(world)
    restored = {"resumed_step": 40, "resumed_tier": "memory"}
    assert starts(one.say(rows=block(4, flags=RowFlag(0)))) == [(0, None)]
    assert starts(one.say(rows=block(4), **restored)) == []
    assert starts(one.say(rows=block(42), **restored)) == [(41, 40)]


def test_a_script_that_goes_on_without_a_restore_has_begun_at_step_1(world: Any) -> None:
    one = after_a_checkpoint(world)
    one.say(rows=block(4, flags=RowFlag(0)))
    assert starts(one.say(rows=block(30, flags=RowFlag(0)))) == [(1, None)]


def test_progress_is_reported_every_10_s_and_once_at_the_end(world: Any) -> None:
    one = world()
    one.say()
    one.say(rows=block(3))
    assert one.say(rows=block(4)) == []
    one.now += VERIFY_EVERY_S
    assert one.say(rows=block(9)) == [ProgressVerified(1, 8)]
    assert one.say(rows=block(11)) == []
    events = one.say(doing=Doing.FINISHED, rows=block(12, flags=RowFlag.STOPS_AT_STEP | RowFlag.FINISHED))
    assert kinds(events) == [ProgressVerified, NodeHeard]
    assert events[0] == ProgressVerified(1, 12)


def test_evidence_comes_before_the_state_it_explains(world: Any) -> None:
    one = world()
    one.say()
    one.say(rows=block(3), resumed_step=0)
    dead = {"rank": 1, "node": "n1", "kind": "signaled", "at": 1.0, "signal": "SIGKILL"}
    fields = {
        "doing": Doing.FAILED,
        "rows": block(4, flags=RowFlag.FAILED),
        "failures": [dead],
        "checkpoints": [CheckpointInfo(2, "b", "/c/step-000002", 9, 0.1)],
        "save_failures": [{"step": 3, "error": "No space left", "disk_full": True}],
    }
    assert kinds(one.say(**fields)) == [CheckpointCommitted, SaveFailed, ProgressVerified, RankEnded, NodeHeard]
    assert one.say(**fields) == []
    better = {**dead, "exception": "ValueError"}
    assert kinds(one.say(**{**fields, "failures": [better]})) == [RankEnded]
    (unseen,) = one.say(**{**fields, "failures": [{**dead, "at": 0.0}]})
    assert unseen.age_s is None, "a rank whose end nobody saw ended at no time"


def test_a_script_without_steps_counts_as_started_after_5_s_of_life(world: Any) -> None:
    one = world()
    one.say()
    fields = {"rows": block(0, flags=RowFlag(0), phase=Phase.SETUP)}
    one.say(**fields)
    events = one.pass_time(ALIVE_S + 2, report=fields)
    assert kinds(events) == [AttemptStarted]
    assert events[0] == AttemptStarted(1, 0, None)
    late = one.say(rows=block(4), resumed_step=3, resumed_from="/c/step-000003")
    assert AttemptStarted(1, 4, 3, "/c/step-000003") in late, "its imports took long; now it steps"


@pytest.mark.parametrize("steps", [True, False])
def test_a_resume_after_a_slow_set_up_gets_time_for_its_checks(world: Any, steps: bool) -> None:
    one = world()
    one.say()
    setting_up = {"rows": block(0, flags=RowFlag(0), phase=Phase.SETUP)}
    restored = {"resumed_step": 3, "resumed_tier": "memory", "restored_at": -0.1}  # reports are sent at 0
    one.say(**setting_up)
    one.say(**setting_up, **restored)
    assert one.pass_time(ALIVE_S + 2, report=setting_up | restored) == []
    later = {"rows": block(4)} if steps else setting_up | {"restored_at": -ALIVE_S}
    events = one.say(**restored | later, resume_verified=True)
    assert [event.verified for event in events if isinstance(event, AttemptStarted)] == [True]


def test_a_late_doubled_or_strange_report_changes_nothing(world: Any) -> None:
    one = world()
    one.say()
    one.say(rows=block(3))
    one.serial -= 2
    assert one.say(doing=Doing.FAILED) == []
    one.serial += 2
    orphan = NodeReport("n1", "b0", 99, 0, {}, Vitals(), 0.0)
    before = len(one.journal.entries)
    one.cluster.report(one.link, orphan)
    assert len(one.journal.entries) == before
    assert one.say(rows=b"these are no rows") == []


def test_replaying_the_journal_gives_the_same_job_and_repeats_no_event(world: Any) -> None:
    one = world()
    one.say()
    fields = {"rows": block(5), "resumed_step": 0, "checkpoints": [CheckpointInfo(2, "b", "/c/s", 9, 0.1)]}
    one.say(**fields)
    before, entries = one.job.views.verdict(), list(one.journal.entries)
    one.file_writer.drain(5)
    with (one.folder / "events.jsonl").open("a") as file:
        file.write('{"half": "a li')  # what a kill leaves behind
    one.cluster = one.fresh()
    for entry in entries:
        one.cluster.replay(entry)
    one.job = one.cluster.jobs["toy-0001"]
    assert one.job.views.verdict() == before
    assert one.cluster.order_book.nodes["n1"].jobs["toy-0001"].run.attempt == 1
    startup.begin(one.cluster)
    one.link = one.connect()
    assert kinds(one.say(**fields)) == [NodeHeard]
    assert one.say(**fields) == []
    one.file_writer.drain(5)
    lines = (one.folder / "events.jsonl").read_text().splitlines()
    told = [json.loads(x).get("n") for x in lines if "half" not in x]
    numbers = [n for n in told if n]
    assert numbers == sorted(set(numbers))


def test_machine_time_continues_from_the_journal_and_is_monotonic() -> None:
    now = [5.0]
    clock = MachineClock(0.0, lambda: now[0])
    now[0] = 7.5
    assert clock.now() == 2.5
    clock.continue_from(100.0)
    assert clock.now() == 100.0
    now[0] = 8.0
    assert clock.now() == 100.5


def test_silence_time_passes_by_at_most_two_periods_a_sweep() -> None:
    clock = SilenceClock(0.25)
    assert clock.advance_to(10.0) == 0.0
    assert clock.advance_to(10.25) == 0.25
    assert clock.advance_to(13.25) == 0.75
    assert clock.advance_to(13.0) == 0.75


def test_a_stall_of_3_s_in_our_own_process_declares_nobody_dead(world: Any) -> None:
    one = world()
    one.say()
    fields = {"rows": block(5)}
    one.pass_time(4, report=fields)
    one.now += 3.0
    one.sweep.run()
    events = one.pass_time(2, report=fields)
    assert NodeSilent not in kinds(events)
    assert one.job.state.incidents == []


def test_a_node_that_falls_silent_is_reported_once_after_its_lease(world: Any) -> None:
    one = world()
    one.say()
    one.pass_time(2, report={"rows": block(5)})
    assert NodeSilent not in kinds(one.pass_time(2.5))
    assert kinds(one.pass_time(1.0)).count(NodeSilent) == 1
    assert NodeSilent not in kinds(one.pass_time(5.0))
    assert NodeHeard in kinds(one.say(rows=block(6)))


def test_a_quick_reconnect_does_not_count_as_node_loss(world: Any) -> None:
    one = world()
    one.say()
    one.say(rows=block(5))
    unregister_connection(one.cluster, one.link, "its connection ended")
    assert NodeGone not in kinds(one.pass_time(RETURN_S / 2))
    one.link = one.connect()
    assert one.say(rows=block(6)) == []
    assert NodeGone not in kinds(one.pass_time(2, report={"rows": block(6)}))
    unregister_connection(one.cluster, one.link, "its connection ended")
    assert kinds(one.pass_time(2)).count(NodeGone) == 1


def test_a_failed_save_reported_by_every_rank_is_one_event(world: Any) -> None:
    one = world()
    one.say()
    failed = {"step": 3, "error": "No space left", "disk_full": True}
    assert (
        kinds(one.say(rows=block(5), save_failures=[{**failed, "rank": rank} for rank in (0, 1)])).count(SaveFailed)
        == 1
    )
    assert SaveFailed not in kinds(one.say(rows=block(5), save_failures=[{**failed, "rank": rank} for rank in (0, 1)]))


@pytest.mark.parametrize("closed", [True, False])
def test_how_far_a_job_was_is_known_though_its_node_is_lost_right_after(world: Any, closed: bool) -> None:
    one = world()
    one.say()
    one.say(rows=block(5))
    one.say(rows=block(17))
    if closed:
        unregister_connection(one.cluster, one.link, "its connection ended")
    events = one.pass_time(5)
    assert kinds(events).index(ProgressVerified) < kinds(events).index(NodeGone if closed else NodeSilent)
    assert one.job.state.attempts[0].completed == 16


def test_max_duration_counts_wall_time_and_enters_once(world: Any) -> None:
    one = world(max_duration_s=60.0)
    one.wall = parse_timestamp(one.journal.entries[0].wall_timestamp)
    one.sweep.run()
    one.say()
    one.wall += 59
    one.now += 59
    assert DurationOver not in kinds(one.pass_time(0.5, report={"rows": block(5)}))
    assert kinds(one.pass_time(3, report={"rows": block(5)})).count(DurationOver) == 1


@pytest.mark.parametrize("hours", [10, -10])
def test_a_clock_that_is_set_changes_nothing_about_max_duration(world: Any, hours: int) -> None:
    one = world(max_duration_s=60.0)
    one.wall = parse_timestamp(one.journal.entries[0].wall_timestamp)
    one.sweep.run()
    one.say()
    one.wall += 3600 * hours
    assert DurationOver not in kinds(one.pass_time(50, report={"rows": block(5)}))
    assert kinds(one.pass_time(12, report={"rows": block(5)})).count(DurationOver) == 1


def test_a_hang_is_detected_from_the_table_and_reported_once(world: Any) -> None:
    one = world(watchdog=Watchdog(step_s=2.0, patience_s=60.0))
    one.say()
    age = 0.0
    one.pass_time(4, report={"rows": block(50)})
    found: list[Event] = []
    for _ in range(8):
        age += 1.0
        stuck = block(51, progress_age_s=age, cpu_cores_used=0.0, coll_age_s=age, state="S")
        found += one.pass_time(1, report={"rows": stuck})
    fields = [event for event in found if isinstance(event, Suspected)]
    assert len(fields) == 1
    assert not fields[0].cleared
    one.file_writer.drain(5)
    first, *ranks = (one.folder / "incidents" / "0001" / "roll-call.txt").read_text().splitlines()
    assert first == fields[0].roll_call
    assert [line.partition(":")[0] for line in ranks] == ["rank 0", "rank 1"]
    cleared = [event for event in one.pass_time(2, report={"rows": block(60)}) if isinstance(event, Suspected)]
    assert [event.cleared for event in cleared] == [True]


def test_an_order_is_resent_until_the_report_matches(world: Any) -> None:
    one = world()
    one.say()
    while not one.link.outgoing_frames.empty():
        one.link.outgoing_frames.get_nowait()
    one.pass_time(3, report={"doing": Doing.IDLE, "attempt": 0, "seen": 0})
    assert one.link.outgoing_frames.qsize() >= 2


def test_a_new_coordinator_counts_on_from_the_serial_the_agent_obeys() -> None:
    book = OrderBook()
    book.set_order("n1", "b1", "toy-0001", JobOrder(attempt=1))
    book.on_report("n1", "b1", 41, set())
    order = book.order("n1", "b1", 0, 3.0)
    assert order is not None
    assert order.serial == 42
    assert book.order("n1", "another life", 0, 3.0) is None
    book.on_report("n1", "b1", 50, set())
    assert book.nodes["n1"].serial == 51, "a late order of the coordinator before us was obeyed"
    assert book.unconfirmed == {"n1"}


def test_an_order_for_an_earlier_agent_incarnation_does_not_drop_other_jobs_orders() -> None:
    book = OrderBook()
    book.on_report("n1", "b2", 0, set())
    book.set_order("n1", "b2", "toy-0001", JobOrder(attempt=1))
    assert not book.set_order("n1", "b1", "old-0001", JobOrder(attempt=1, release=True))
    assert set(book.nodes["n1"].jobs) == {"toy-0001"}


def test_after_a_restart_the_newest_order_identifies_the_newest_agent_incarnation() -> None:
    """Jobs are read one after the other, and one that is long over may come last."""
    book = OrderBook()
    given = JobOrder(attempt=2, because=9)
    book.rebuild(
        [
            ("n1", "b2", "toy-0001", given),
            ("n1", "b1", "old-0001", JobOrder(attempt=1, because=5)),
            ("n2", "b1", "old-0001", None),
        ]
    )
    assert {node: held.jobs for node, held in book.nodes.items()} == {"n1": {"toy-0001": given}}


def test_a_released_job_leaves_the_order_once_the_agent_forgot_it() -> None:
    book = OrderBook()
    book.on_report("n1", "b1", 0, set())
    book.set_order("n1", "b1", "toy-0001", JobOrder(attempt=1, release=True))
    serial = book.nodes["n1"].serial
    book.on_report("n1", "b1", serial, {"toy-0001"})
    assert not book.is_job_released("toy-0001")
    book.on_report("n1", "b1", serial, set())
    assert book.is_job_released("toy-0001")


def test_an_agent_that_does_not_read_is_cut_off_and_nobody_waits_for_it() -> None:
    link = Link("n1", "b1")
    for _ in range(OUTBOX_FRAMES + 1):
        link.send(Leave("x"))
    assert "left unread" in link.closed_because
    assert link.outgoing_frames.qsize() == 1
    assert link.outgoing_frames.get_nowait() is None


def test_a_run_folder_that_cannot_be_written_is_reported_once_and_orders_go_out(world: Any) -> None:
    one = world()
    one.say()
    one.file_writer.drain(5)
    (one.folder / "events.jsonl").unlink()
    (one.folder / "events.jsonl").mkdir()
    one.say(rows=block(3), resumed_step=0)
    one.file_writer.drain(5)
    assert one.job.state.state == "RUNNING"
    fields = [event for event, _ in one.logged if event.startswith("run directory")]
    assert fields[0] == "run directory cannot be written; continuing without run files"


def test_a_full_journal_disk_does_not_hold_up_orders(world: Any) -> None:
    one = world()
    before = len(one.journal.entries)
    one.serial += 1
    one.cluster.report(one.link, NodeReport("n1", "b1", one.serial, 0, {}, Vitals(), 0.0))
    assert len(one.journal.entries) > before
    assert one.job.state.attempt == 1
    assert "n1" not in one.cluster.order_book.nodes or not one.cluster.order_book.nodes["n1"].jobs, (
        "not before it is on the disk"
    )
    one.cluster.set_journal_error("database or disk is full")
    assert one.cluster.order_book.nodes["n1"].jobs["toy-0001"].run is not None
    one.cluster.set_journal_error(None)
    one.file_writer.drain(5)
    assert "the journal cannot be written" in (one.folder / "events.jsonl").read_text()


def test_a_verdict_that_could_not_be_written_is_written_as_soon_as_it_can(world: Any) -> None:
    one = world()
    verdict = one.folder / "verdict.json"
    one.file_writer.drain(5)
    verdict.unlink(missing_ok=True)
    verdict.mkdir()
    (verdict / "in the way").touch()
    one.say()
    one.say(rows=block(3))
    one.file_writer.drain(5)
    assert verdict.is_dir()
    (verdict / "in the way").unlink()
    verdict.rmdir()
    one.sweep.run()
    one.file_writer.drain(5)
    assert json.loads(verdict.read_text()) == json.loads(json.dumps(stamp(one.job.views.verdict())))


def test_the_report_of_a_terminated_process_reaches_the_reason(world: Any) -> None:
    one = world()
    one.say()
    one.say(rows=block(3))
    done = block(12, flags=RowFlag.STOPS_AT_STEP | RowFlag.FINISHED)
    words = "rank 1 did not exit within 30 s of its script's end: ended"
    one.say(doing=Doing.FINISHED, rows=done, warnings=["something else", words])
    assert one.job.state.reason == f"every rank's script ended with code 0 at step 12; {words}"


def test_old_jobs_leave_the_memory_once_there_are_many_and_never_one_that_is_not_over(
    world: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = world()
    monkeypatch.setattr(recovery, "MAX_JOBS", 0)
    one.say()
    one.say(doing=Doing.FINISHED, rows=block(12, flags=RowFlag.STOPS_AT_STEP | RowFlag.FINISHED))
    recovery.evict_old_jobs(one.cluster)
    assert one.job.state.has_ended
    assert "toy-0001" in one.cluster.jobs, "its node has not swept yet, and no snapshot holds it"
    one.job.events_since_save = 0
    one.cluster.order_book.on_report("n1", one.link.boot, one.cluster.order_book.nodes["n1"].serial, set())
    recovery.evict_old_jobs(one.cluster)
    assert not one.cluster.jobs
    assert one.say() == []


def test_a_suspicion_does_not_outlive_the_steps_of_a_job_that_is_asked_to_stop(world: Any) -> None:
    """Its ranks save for the last time: the patience that runs must not end that."""
    one = world()
    one.say()
    one.say(rows=block(3))
    one.pass_time(1.0, report={"rows": block(4)})
    one.cluster.emit("toy-0001", Command("stop", "a person"))
    suspicion = Suspected(1, [1], "not-arrived", provable=False, roll_call="rank 1 not there", because=[])
    one.cluster.emit("toy-0001", suspicion)
    assert "patience" in one.job.state.timers
    one.say(rows=block(4, phase=Phase.SAVE))
    one.sweep.run()
    assert "patience" not in one.job.state.timers


def test_secrets_in_metrics_are_hidden_though_nothing_else_moves(world: Any) -> None:
    one = world()
    one.job.take_secrets({"TOKEN": "hunter2222"})
    one.say()
    for step in (3, 4, 5):
        one.say(rows=block(step), metrics={"note": f"at {step}: hunter2222"})
        told = one.cluster.node_table.nodes["n1"].job("toy-0001")
        assert told.metrics["note"] == f"at {step}: [secret]"


def test_clock_drift_is_noticed_without_any_other_change(world: Any) -> None:
    one = world()
    one.cluster.wall_clock = lambda: 1000.0
    seen = one.cluster.node_table.nodes["n1"]
    for at, silence, unfit in ((1000.0, 0.0, ""), (1040.0, 1.0, ""), (1041.0, 4.0, "ahead"), (1000.0, 5.0, "")):
        one.cluster.silence_clock.now = silence
        one.serial += 1
        report = NodeReport("n1", "b1", one.serial, 0, {}, Vitals(), at)
        handle_frame(one.cluster, one.link, encode(report))
        assert (unfit in seen.health_problem) if unfit else seen.health_problem == ""


def test_the_connection_of_a_silent_node_is_eventually_closed(world: Any) -> None:
    one = world()
    one.link.outgoing_frames = asyncio.Queue()  # nobody reads the orders here, and a full queue would close it too
    one.pass_time(50.0, report={"rows": block(3)})
    one.pass_time(IDLE_TIMEOUT_S - 5.0)
    assert one.link.closed_because == ""
    one.pass_time(10.0)
    assert "no report for" in one.link.closed_because
    unregister_connection(one.cluster, one.link, one.link.closed_because)
    one.link = one.connect()
    one.pass_time(1.0)
    assert one.link.closed_because == "", "it has come back and is about to report"


@pytest.mark.parametrize("boot", ["b1", "b2"])
def test_a_node_that_reconnects_right_after_a_heartbeat_is_not_considered_idle(world: Any, boot: str) -> None:
    one = world()
    one.say()
    one.say(rows=block(3))
    one.now += VERIFY_EVERY_S
    one.serial += 1
    job = JobReport(Doing.RUNNING, 1, 1, rows=block(40))
    handle_frame(one.cluster, one.link, encode(NodeReport("n1", "b1", one.serial, 0, {"toy-0001": job}, Vitals(), 0.0)))
    before = len(one.journal.entries)
    one.connect(boot)
    one.cluster.check_progress()
    last_report = [ProgressVerified(1, 39)] if boot == "b2" else []
    assert [entry.event for entry in one.journal.entries[before:]] == last_report


def test_an_agent_that_restarts_at_once_leaves_its_last_reported_step_in_the_journal(world: Any) -> None:
    one = world()
    one.say()
    one.say(rows=block(3))
    one.say(rows=block(40))
    attempt = one.cluster.jobs["toy-0001"].state.latest_attempt
    early = attempt.completed
    one.connect("b2")
    assert attempt.completed == early + 37


def test_a_bad_report_for_one_job_is_logged_once_and_closes_no_connection(
    world: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = world()
    one.say()
    one.say(rows=block(3))
    monkeypatch.setattr(one.cluster, "emit_node_events", lambda _seen: 1 / 0)
    for step in (40, 50):
        one.now += VERIFY_EVERY_S
        one.say(rows=block(step))
    fields = [more["why"] for event, more in one.logged if event == "progress check failed"]
    assert fields == ["ZeroDivisionError: division by zero"]


def test_long_gone_nodes_are_forgotten_unless_a_job_refers_to_them(world: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quiet_nodes, "GONE_S", 5.0)
    one = world()
    pod = register_connection(one.cluster, Hello(1, "pod-x7f2k", "b1", "test"))
    handle_frame(one.cluster, pod, encode(NodeReport("pod-x7f2k", "b1", 1, 0, {}, Vitals(), 0.0)))
    one.say(rows=block(3))
    for link in (pod, one.link):
        unregister_connection(one.cluster, link, "its connection ended")
    one.pass_time(4.0)
    assert set(one.cluster.node_table.nodes) == {"n1", "pod-x7f2k"}
    one.pass_time(2.0)
    assert set(one.cluster.node_table.nodes) == {"n1"}


def test_a_silent_connection_is_closed_even_if_no_job_needs_its_node(world: Any) -> None:
    one = world()
    one.cluster.emit("toy-0001", Command("stop", "a person"))
    one.say()
    assert one.job.state.has_ended
    one.pass_time(IDLE_TIMEOUT_S + 1.0)
    assert "no report for" in one.link.closed_because


def test_a_warning_that_comes_with_the_last_report_is_still_shown_once_the_node_has_let_go(world: Any) -> None:
    cluster = world()
    cluster.say()
    cluster.say(rows=block(1))
    cluster.say(doing=Doing.FINISHED, rows=block(1), warnings=["killed what the script left running"])
    cluster.say()
    status = cluster.cluster.status("toy-0001")
    assert (status["state"], status["warnings"]) == ("SUCCEEDED", ["killed what the script left running"])


def test_a_resume_does_not_start_on_an_agent_that_was_last_heard_by_an_earlier_coordinator(world: Any) -> None:
    one = world(counted=False)
    one.say()
    for doing in (Doing.RUNNING, Doing.FINISHED, Doing.STOPPING):
        one.say(doing=doing, rows=block(3))
    one.cluster = one.fresh()
    for entry in one.journal.entries:
        one.cluster.replay(entry)
    startup.finish_replay(one.cluster, len(one.journal.entries))
    startup.begin(one.cluster)
    job = one.cluster.jobs["toy-0001"]
    one.cluster.emit(job.id, Command("resume", who="launch", options={"step": 2}))
    assert NodeHeard not in kinds(one.pass_time(1))
    one.link = one.connect("b2")
    one.say()
    assert (job.state.attempt, job.state.incidents) == (2, [])


@pytest.mark.parametrize("stopping", [False, True])
def test_a_new_launch_of_an_interrupted_job_gets_the_whole_max_duration(world: Any, stopping: bool) -> None:
    one = world(max_duration_s=60.0)
    one.wall = launched_at = parse_timestamp(one.journal.entries[0].wall_timestamp)
    one.sweep.run()
    one.say()
    one.job.max_duration_start -= 3600  # every event of this journal has the same wall time
    if stopping:
        assert DurationOver in kinds(one.pass_time(1, report={"rows": block(5)}))
    one.wall = launched_at
    one.cluster.emit(one.job.id, Command("relaunched", who="launch"))
    assert DurationOver not in kinds(one.pass_time(55, report={"rows": block(5)}))
    assert kinds(one.pass_time(10, report={"rows": block(5)})).count(DurationOver) == 1
