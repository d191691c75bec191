"""Splitting a report is lossless, and its stable part is a constant frame prefix."""

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from zrun.core.errors import ProtocolError
from zrun.core.ipc.meetings import MeetingPosition
from zrun.wire.beats import JobBeat, VitalsBeat, apply_beat, decode_report, rows_in, split_report, unpack
from zrun.wire.frames import UpReader, decode_beat, decode_up, encode
from zrun.wire.report import Doing, HeldMemory, JobReport, MemoryCopy, NodeReport, Vitals
from zrun.wire.usage import NodeUsage

SMALL = st.integers(0, 9)
JOBS = st.builds(
    JobReport,
    doing=st.sampled_from(Doing),
    attempt=SMALL,
    seen=SMALL,
    rows=st.binary(max_size=3),
    total_steps=SMALL,
    metrics=st.dictionaries(st.text(max_size=2), SMALL, max_size=2),
    warnings=st.lists(st.text(max_size=2), max_size=2),
    standbys=st.lists(SMALL, max_size=2),
    memory=st.none() | st.builds(MemoryCopy, SMALL, SMALL),
    mirrored=SMALL,
)
REPORTS = st.builds(
    NodeReport,
    node=st.just("a"),
    boot=st.just("b"),
    serial=SMALL,
    order_serial=SMALL,
    jobs=st.dictionaries(st.sampled_from(["x", "y"]), JOBS, max_size=2),
    vitals=st.builds(Vitals, cores=SMALL, load1=st.floats(0, 9), memory_free_bytes=SMALL, unfit=st.text(max_size=2)),
    at=st.floats(0, 9),
    leaving_in_s=st.none() | st.floats(0, 9),
    quiet_s=st.floats(0, 9),
)


def report(**moved: Any) -> NodeReport:
    job = JobReport(Doing.RUNNING, 1, 1, rows=b"row", **moved)
    return NodeReport("a", "b", 1, 1, {"toy": job}, Vitals(cores=4), 1.0)


@given(REPORTS)
def test_a_report_is_rebuilt_from_its_two_parts(sent: NodeReport) -> None:
    lasting, beat = split_report(sent)
    assert decode_report(lasting, beat) == sent == decode_up(encode(sent))
    for name, job in sent.jobs.items():
        assert rows_in(beat, name) == job.rows
    assert rows_in(beat, "another") is None


@given(REPORTS, REPORTS)
def test_any_sequence_of_reports_decodes_correctly(first: NodeReport, second: NodeReport) -> None:
    reader = UpReader()
    before = reader.read(encode(first))
    assert isinstance(before, NodeReport)
    after = reader.read(encode(second))
    assert (apply_beat(before, unpack(after)) if isinstance(after, bytes) else after) == second


@pytest.mark.parametrize("name", JobBeat.__struct_fields__)
def test_per_step_changes_travel_in_the_heartbeat(name: str) -> None:
    new = {
        "rows": b"",
        "total_steps": 9,
        "metrics": {"loss": 1.0},
        "phase_names": {"0": "x"},
        "standbys": [5],
        "sharded_modules": {"0": {"7:5": "vision"}},
        "standings": {"0": [[1]]},
        "meetings": {"0": MeetingPosition(7, 4)},
        "previous_collectives": {"0": [[1, 6, 2, 64, 0]]},
        "memory": MemoryCopy(1, 2),
        "held": HeldMemory(standbys=5),
        "usage": NodeUsage(shm_bytes=5),
        "accounts": b"x",
    }
    job = msgspec.structs.replace(report().jobs["toy"], **{name: new[name]})
    later = msgspec.structs.replace(report(), jobs={"toy": job}, serial=2, at=2.0, quiet_s=0.5)
    reader = UpReader()
    reader.read(encode(report()))
    assert isinstance(reader.read(encode(later)), bytes)


def test_other_changes_need_a_full_report() -> None:
    reader = UpReader()
    reader.read(encode(report()))
    assert reader.read(encode(report(warnings=["hot"]))) == report(warnings=["hot"])
    leaving = msgspec.structs.replace(report(), leaving_in_s=5.0)
    assert reader.read(encode(leaving)) == leaving
    assert isinstance(reader.read(encode(msgspec.structs.replace(leaving, leaving_in_s=4.0))), bytes)


def test_parts_of_a_report_have_the_names_and_defaults_of_its_fields() -> None:
    assert set(JobBeat.__struct_fields__) <= set(JobReport.__struct_fields__)
    assert set(VitalsBeat.__struct_fields__) <= set(Vitals.__struct_fields__)
    empty = JobReport(Doing.IDLE, 0, 0)
    assert all(getattr(empty, name) == getattr(JobBeat(), name) for name in JobBeat.__struct_fields__)


@given(st.binary(max_size=60))
def test_garbage_in_a_report_is_refused_as_a_protocol_error(rubbish: bytes) -> None:
    good = encode(report())
    for frame in (b"\xc1" + rubbish, good[:20] + rubbish):
        with pytest.raises(ProtocolError):
            decode_up(frame)
    with pytest.raises(ProtocolError):
        decode_beat(b"\xc1" + rubbish)
