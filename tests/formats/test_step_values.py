"""A metric's single values are those of the records, and the work for them is limited."""

import pytest

from zrun.core.errors import UsageError
from zrun.core.run_dir import RunFolder
from zrun.formats import line_blocks
from zrun.formats.metrics import step_values
from zrun.formats.metrics.points import Summary
from zrun.formats.metrics.records import Record, read_records
from zrun.formats.metrics.step_values import read_step_values


@pytest.fixture
def folder(tmp_path):
    """Two nodes with a rank each. The script reports a `step` of its own, and one node has torn and repeated lines."""
    folder = RunFolder(tmp_path)
    folder.metrics.mkdir()
    for rank in range(2):
        losses = enumerate([1.0 + rank, 3.0 + rank, "nan", "text", 9.0], 1)
        lines = [Record(step, 1, rank, step, step, {"step": 2, "loss": loss}).to_line() for step, loss in losses]
        damage = [lines[1][:-9] + b"\n", *lines] if rank else []
        folder.node_metrics(f"n{rank}").write_bytes(b"".join(lines + damage))
    return folder


def test_each_step_of_the_range_has_its_ranks_values_once(folder):
    points = read_step_values(folder, "loss", range(2, 5))
    assert [(point.x, point.values["loss"]) for point in points] == [
        (2, Summary(2, 3.5, 3.0, 4.0)),
        (3, Summary(non_finite=2)),
    ]
    assert read_step_values(folder, "other", range(9)) == []


@pytest.mark.parametrize("limit", ["MAX_STEPS", "MAX_SCAN_BYTES", "MAX_RECORDS"])
def test_too_much_work_is_refused_rather_than_cut_short(folder, monkeypatch, limit):
    monkeypatch.setattr(step_values, limit, 3)
    with pytest.raises(UsageError):
        read_step_values(folder, "loss", range(9))


@pytest.mark.parametrize("steps", [range(3), range(990, 1010), range(1000, 2000), range(10_999, 11_001)])
def test_blocks_without_the_steps_are_not_split_into_lines(tmp_path, monkeypatch, steps):
    path = tmp_path / "a.jsonl"
    path.write_bytes(b"".join(Record(step, 1, 0, step, step + 1, {"loss": 1}).to_line() for step in range(12_000)))
    blocks = []
    split = line_blocks.split
    monkeypatch.setattr(line_blocks, "split", lambda block: blocks.append(block) or split(block))
    assert [record.step for record in read_records([path], steps)] == list(steps)
    assert sum(map(len, blocks)) < path.stat().st_size / 2
