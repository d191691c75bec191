"""Restoring saved states and replaying the remaining events equals a full replay."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.simulation.stories import play

from zrun.coordinator.jobs.saved_state import SavedState, decode_state, encode_state, schema_hash
from zrun.coordinator.journal.log import Journal, Listener, StateRow
from zrun.coordinator.nodes.event_summary import EventSummary
from zrun.decisions.events import ProgressVerified, Submitted


def test_any_job_history_round_trips_through_a_saved_state() -> None:
    for seed in range(40):
        job, _ = play(seed)
        kept = SavedState(
            (1, 0.5, "2026-01-01T00:00:00.000Z"), Submitted("a", {}, "/a"), job, EventSummary(), {1.5: "x"}, 7.0
        )
        assert decode_state(encode_state(kept)) == kept


def test_events_covered_by_a_saved_state_are_not_replayed(tmp_path: Path) -> None:
    journal = Journal(tmp_path / "journal.db")
    assert list(journal.replay()) == []
    journal.start(Listener(lambda _n: None, lambda _text: None))
    for number in range(6):
        journal.append("ab"[number % 2], float(number), ProgressVerified(1, number))
        if number == 3:
            journal.save_state(StateRow("a", 3, "now", b"state"))
    journal.close()
    again = Journal(tmp_path / "journal.db")
    assert again.saved_states("now") == [StateRow("a", 3, "now", b"state")]
    assert [(entry.n, entry.job) for entry in again.replay()] == [(2, "b"), (4, "b"), (5, "a"), (6, "b")]
    assert (again.last_event_number, again.last_event_at) == (6, 5.0)
    again.close()
    newer = Journal(tmp_path / "journal.db")
    assert newer.saved_states("of another version") == []
    assert len(list(newer.replay())) == 6, "then everything is read"
    newer.close()


def test_the_snapshot_schema_is_recognized_by_another_process() -> None:
    code = "from zrun.coordinator.jobs.saved_state import schema_hash; print(schema_hash())"
    told = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert told.stdout.strip() == schema_hash()


def test_a_damaged_snapshot_is_an_error() -> None:
    with pytest.raises(msgspec.DecodeError):
        decode_state(b"\xc1")


@pytest.mark.long
def test_a_killed_coordinator_restores_a_job_from_its_saved_state(
    serve: Any, agent: Any, kit: Any, tmp_path: Path
) -> None:
    served = serve()
    one = agent(served, node="n1")
    one.report()
    job = served.submit(kit.spec(), tmp_path / "toy-0001")
    one.order(job, lambda o: o.run is not None)
    one.report(job, doing=kit.Doing.FINISHED, attempt=1, seen=1, rows=kit.rows(9, flags=kit.RowFlag.FINISHED))
    kit.eventually(lambda: served.get(f"/api/jobs/{job}")["state"] == "SUCCEEDED", "the end")
    before = served.get(f"/api/jobs/{job}")
    kit.eventually(lambda: served.kept_jobs() == [job], "the snapshot")
    served.kill()
    served.start(served.port)
    after = served.get(f"/api/jobs/{job}")
    for name in ("state", "reason", "attempts", "incidents", "step"):
        assert after[name] == before[name], name
