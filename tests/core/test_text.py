"""Small formats that processes share: batch ids, rows, log markers, rank events, settings and files."""

import json
import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zrun.core.batches.batch_id import BatchId, batch_digest
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.env import for_another_cluster, merge_binary, split_binary, without_launcher_variables
from zrun.core.host.atomic_files import create_exclusive, write_json
from zrun.core.ipc.events import RankEventKind, RankEventReader, RankEventWriter
from zrun.core.ipc.heartbeat import OPS, Phase
from zrun.core.ipc.rows import RankRow, RowFlag, pack_rows, unpack_rows
from zrun.core.ipc.settings import RankSettings
from zrun.core.strings.text import shorten_strings
from zrun.formats.logs.markers import LONGEST, encode_marker, strip_markers

u32 = st.integers(0, 2**32 - 1)
batches = st.builds(BatchId, u32, u32.filter(bool), u32)


@given(batches)
def test_a_batch_id_reads_back(batch: BatchId) -> None:
    assert BatchId.parse(str(batch)) == batch


def test_a_batch_id_has_the_documented_form_and_invalid_ones_are_refused() -> None:
    assert str(BatchId(2, 1840, 0x7F3A9C21)) == "e2-s001840-7f3a9c21"
    with pytest.raises(ValueError, match="not a batch id"):
        BatchId.parse("e2-s1840")


def test_the_digest_depends_on_data_seed_and_order() -> None:
    base = batch_digest("set", 0, [1, 2, 3])
    assert base == batch_digest("set", 0, iter([1, 2, 3]))
    assert (
        len(
            {
                base,
                batch_digest("set", 0, [1, 3, 2]),
                batch_digest("set", 1, [1, 2, 3]),
                batch_digest("t", 0, [1, 2, 3]),
            }
        )
        == 4
    )


rows = st.builds(
    RankRow,
    rank=u32,
    pid=u32,
    step=st.integers(0, 2**63),
    phase=st.sampled_from(Phase),
    batch=st.none() | batches,
    progress_age_s=st.floats(0, 1e6, width=32),
    phase_age_s=st.floats(0, 1e6, width=32),
    step_s=st.floats(0, 1e6, width=32),
    collectives_entered=st.integers(0, 2**63),
    coll_age_s=st.floats(0, 1e6, width=32),
    coll_op=st.sampled_from(OPS),
    cpu_cores_used=st.floats(0, 64, width=32),
    state=st.sampled_from("RSDZ?"),
    flags=st.integers(0, 2047).map(RowFlag),
)


@given(st.lists(rows, max_size=5))
def test_rows_are_64_bytes_each_and_read_back(some: list[RankRow]) -> None:
    block = pack_rows(some)
    assert len(block) == 64 * len(some)
    assert unpack_rows(block) == some


def test_a_stopped_row_carries_how_long() -> None:
    row = RankRow(1, 2, 3, Phase.STEP, None, 1.0, 1.0, 0.5, 4, 1.0, "barrier", 0.0, "T", RowFlag.ALIVE, stopped_s=2.5)
    assert unpack_rows(row.pack())[0] == row


@given(st.binary(max_size=300))
def test_garbage_is_refused_as_a_block_of_rows(block: bytes) -> None:
    try:
        assert len(unpack_rows(block)) * 64 == len(block)
    except ValueError:
        pass


@given(
    st.lists(st.tuples(st.binary(max_size=20).filter(lambda b: b"\x1e" not in b), st.integers(0, 10**9)), max_size=6)
)
def test_stripping_markers_leaves_the_scripts_bytes_unchanged(parts: list[tuple[bytes, int]]) -> None:
    stream = b"".join(text + encode_marker(step, "e0-s000001-00000001", 12.5) for text, step in parts)
    text, marks = strip_markers(stream)
    assert text == b"".join(t for t, _ in parts)
    assert [m.step for m in marks] == [s for _, s in parts]


def test_no_mark_is_longer_than_it_says() -> None:
    assert len(encode_marker(2**63, "x" * 64, 2e9)) <= LONGEST


def test_rank_events_never_go_to_a_file_that_reused_their_descriptor(tmp_path: Path) -> None:
    writer, reader = RankEventWriter(tmp_path / "notes"), RankEventReader(tmp_path / "notes")
    taken = writer._fd
    with (tmp_path / "theirs").open("wb") as theirs:
        os.dup2(theirs.fileno(), taken)  # what os.closerange(3, 256) and the next open do
        writer.write(RankEventKind.WARNING, message="after all")
    os.close(taken)
    writer.close()
    assert (tmp_path / "theirs").read_bytes() == b""
    assert [note["message"] for note in reader.read()] == ["after all"]


def test_rank_events_are_read_once_and_incomplete_lines_wait(tmp_path: Path) -> None:
    path = tmp_path / "rank-0.notes"
    reader = RankEventReader(path)
    assert reader.read() == []
    writer = RankEventWriter(path)
    writer.write(RankEventKind.WARNING, message="a\nb")
    writer.close()
    with path.open("ab") as file:
        file.write(b'{"kind": "half')
    assert [n["message"] for n in reader.read()] == ["a\nb"]
    with path.open("ab") as file:
        file.write(b'"}\nnot json\n[1]\n')
    assert [n["kind"] for n in reader.read()] == ["half"]


@given(
    st.builds(
        RankSettings, seed=st.integers(), quarantined=st.lists(st.text()), save_every_s=st.none() | st.floats(0, 9)
    )
)
def test_settings_read_back(settings: RankSettings) -> None:
    assert RankSettings.from_json(settings.to_json()) == settings


def test_a_failure_round_trips_and_formats_as_one_line() -> None:
    failure = Failure(1, "a", FailureKind.RAISED, 1.0, exception="ValueError", message="bad", where="d.py:10", step=61)
    assert Failure.from_dict(json.loads(json.dumps(failure.to_dict()))) == failure
    assert failure.headline() == "rank 1: ValueError: bad (d.py:10, step 61)"


def test_launcher_owned_names_are_dropped_and_listed_and_user_names_pass_byte_for_byte() -> None:
    kept, dropped = without_launcher_variables(
        {"RANK": "7", "SLURM_CPU_BIND": "x", "A": "0,1", "B": "a=b c\n", "ZRUN_JOB": "old"}
    )
    assert kept == {"A": "0,1", "B": "a=b c\n"}
    assert dropped == ["RANK", "SLURM_CPU_BIND", "ZRUN_JOB"]


def test_a_durable_file_is_whole_private_and_leaves_no_temporary(tmp_path: Path) -> None:
    path = tmp_path / "verdict.json"
    write_json(path, {"a": 1})
    write_json(path, {"a": 2})
    assert json.loads(path.read_text()) == {"a": 2}
    assert path.stat().st_mode & 0o777 == 0o600
    with pytest.raises(TypeError):
        write_json(tmp_path / "bad.json", {("tuple",): 1})
    assert [p.name for p in tmp_path.iterdir()] == ["verdict.json"]


def test_an_exclusive_file_is_made_once(tmp_path: Path) -> None:
    create_exclusive(tmp_path / "token", b"x")
    with pytest.raises(FileExistsError):
        create_exclusive(tmp_path / "token", b"y")
    assert (tmp_path / "token").read_bytes() == b"x"


def test_a_late_event_does_not_open_a_closed_writer_again(tmp_path: Path) -> None:
    writer = RankEventWriter(tmp_path / "notes")
    writer.close()
    writer.write(RankEventKind.WARNING, message="from a thread that has outlived its rank")
    assert RankEventReader(tmp_path / "notes").read() == []


def test_a_lone_surrogate_is_escaped_in_rank_events_and_failures(tmp_path: Path) -> None:
    writer = RankEventWriter(tmp_path / "notes")
    writer.write(RankEventKind.WARNING, message="a\ud800b")
    writer.close()
    with (tmp_path / "notes").open("a") as file:  # of an older rank
        file.write('{"message": "\\ud800"}\n')
    assert [note["message"] for note in RankEventReader(tmp_path / "notes").read()] == ["a\\ud800b", "\\ud800"]
    failure = Failure(1, "a", FailureKind.RAISED, 1.0, message="\ud800", last_lines=["\udfff", "ü"])
    assert (failure.to_dict()["message"], failure.to_dict()["last_lines"]) == ("\\ud800", ["\\udfff", "ü"])


def test_a_long_text_keeps_head_and_tail_and_says_how_much_was_cut() -> None:
    text = "begin " + "x" * 10_000 + " end"
    cut = shorten_strings(text, 4_000)
    assert cut.startswith("begin xxx")
    assert cut.endswith("xxx end")
    assert "\n[… 6010 characters cut …]\n" in cut
    assert shorten_strings("short", 4_000) == "short"


def test_truncation_splits_no_word() -> None:
    cut = shorten_strings("word " * 2_000, 1_000)
    assert not {"w", "wo", "wor", "ord", "rd", "d"} & set(cut.split())


def test_mpi_settings_pass_unless_an_mpi_launcher_may_have_set_them() -> None:
    settings = {"OMPI_MCA_btl": "tcp", "OMPI_CC": "gcc"}
    assert without_launcher_variables(settings)[0] == settings
    given = settings | {"OMPI_COMM_WORLD_RANK": "3"}
    assert without_launcher_variables(given)[0] == {}
    assert without_launcher_variables(given, asked=True)[0] == {"OMPI_MCA_btl": "tcp"}


def test_facts_of_the_allocation_pass_inside_it_and_the_tasks_layout_never_does() -> None:
    inputs = {"SLURM_ARRAY_TASK_ID": "3", "SLURM_TMPDIR": "/scratch/7"}
    facts = {"SLURM_JOB_ID": "7", "SLURM_CPUS_PER_TASK": "4", "SLURM_RESTART_COUNT": "1", "SLURM_STEP_NODELIST": "a"}
    layout = {"SLURM_NTASKS": "8", "SLURM_NTASKS_PER_NODE": "8", "SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "8"}
    assert without_launcher_variables(inputs | facts | layout) == (inputs | facts, sorted(layout))
    assert for_another_cluster(inputs | facts | layout) == inputs


def test_non_utf_8_variables_are_split_off_and_merged_byte_for_byte() -> None:
    given = {
        os.fsdecode(name): os.fsdecode(value)
        for name, value in {b"A": b"\xff", b"N\xfe": b"x", b"T": b"\xc3\xa9"}.items()
    }
    text, others = split_binary(given)
    assert text == {"T": "é"}
    assert others == {b"A": b"\xff", b"N\xfe": b"x"}
    assert merge_binary(text, others) == given
