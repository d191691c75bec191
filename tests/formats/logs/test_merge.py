"""Merging the ranks' logs: the order of the lines, and what is read and held for them."""

import json
import random
from collections import deque

import pytest
from tests.support.costs import measure_peak_bytes

from zrun.agent.logs.offsets import OffsetFile
from zrun.agent.logs.writer import LogFile
from zrun.core.run_dir import RunFolder
from zrun.formats import line_blocks
from zrun.formats.logs import files, follow, merge
from zrun.formats.logs.merge import Filter, Follower


def encode(line):
    return json.dumps(line).encode() + b"\n"


def append(folder, attempt, rank, times):
    path = folder.rank_log(attempt, rank)
    path.parent.mkdir(parents=True, exist_ok=True)
    lines = [{"ts": f"{at:08d}", "attempt": attempt, "rank": rank, "n": n, "msg": "x"} for n, at in enumerate(times)]
    with path.open("ab") as file:
        file.writelines(map(encode, lines))
    return lines


@pytest.fixture
def parsed(monkeypatch):
    """The lines that have been parsed."""
    seen = []
    parse = files.parse
    monkeypatch.setattr(files, "parse", lambda raw: seen.append(raw) or parse(raw))
    return seen


@pytest.mark.parametrize("seed", range(30))
def test_lines_come_by_attempt_and_time_and_then_by_rank(tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(follow, "_BLOCK", rng.choice([1, 200, 10_000]))
    monkeypatch.setattr(line_blocks, "_BLOCK", rng.choice([1, 200, 10_000]))
    folder = RunFolder(tmp_path)
    lines = []
    for attempt in (1, 2):
        for rank in range(4):
            lines += append(folder, attempt, rank, sorted(rng.choices(range(15), k=rng.randrange(20))))
    wanted = Filter(earliest_timestamp=rng.choice(["", f"{rng.randrange(16):08d}"]))
    expected = sorted(filter(wanted.accepts_line, lines), key=lambda line: (line["attempt"], line["ts"]))

    assert list(merge.all_lines(folder, [1, 2], wanted)) == expected
    for count in (1, 7, 30, 1000):
        assert merge.last_lines(folder, [1, 2], wanted, count) == expected[-count:]


def test_the_first_of_all_lines_needs_one_line_of_each_rank(tmp_path, parsed):
    folder = RunFolder(tmp_path)
    for rank in range(3):
        append(folder, 1, rank, range(2000))
    assert next(merge.all_lines(folder, [1], Filter()))["n"] == 0
    assert len(parsed) == 3


def test_all_lines_are_never_held_at_once(tmp_path):
    folder = RunFolder(tmp_path)
    append(folder, 1, 0, range(30_000))
    # As objects, they would take 20 MB. The search for the gap holds two blocks of 1 MB.
    assert measure_peak_bytes(lambda: deque(merge.all_lines(folder, [1], Filter()), maxlen=0)) < 3 << 20


def test_recent_lines_are_found_without_parsing_the_old_ones(tmp_path, parsed):
    folder = RunFolder(tmp_path)
    append(folder, 1, 0, range(5000))
    assert len(list(merge.all_lines(folder, [1], Filter(earliest_timestamp="00004990")))) == 10
    assert len(parsed) < 30


def test_the_tail_does_not_take_its_count_from_every_rank(tmp_path, parsed):
    folder = RunFolder(tmp_path)
    for rank in range(64):
        append(folder, 1, rank, range(100))
    assert len(merge.last_lines(folder, [1], Filter(), 100)) == 100
    assert len(parsed) < 800


def test_all_lines_end_although_the_log_keeps_growing(tmp_path):
    folder = RunFolder(tmp_path)
    first = append(folder, 1, 0, range(3))
    lines = merge.all_lines(folder, [1], Filter())
    assert next(lines) == first[0]
    append(folder, 1, 0, range(3, 6))
    assert list(lines) == first[1:]


def test_all_lines_end_where_the_follower_begins(tmp_path):
    folder = RunFolder(tmp_path)
    old = append(folder, 1, 0, range(3))
    follower = Follower(folder, Filter(), [1])
    new = append(folder, 1, 0, [3]) + append(folder, 1, 1, [4])
    assert list(merge.all_lines(folder, [1], Filter(), follower)) == old
    assert follower.read_new_lines() == new


@pytest.mark.parametrize("added", [1500, 6000], ids=["the end remains", "the end is removed"])
def test_a_log_that_is_shortened_under_a_slow_reader_shows_its_gap(tmp_path, monkeypatch, added):
    monkeypatch.setattr(follow, "_BLOCK", 100)
    folder = RunFolder(tmp_path)
    log = LogFile(folder.rank_log(1, 0), 300_000, OffsetFile(tmp_path / "offsets"))

    def write(numbers):
        for n in numbers:
            log.append([encode({"ts": f"{n:08d}", "msg": f"{n:08d}"})])

    write(range(4000))
    lines = merge.all_lines(folder, [1], Filter())
    seen = [next(lines)["msg"]]
    write(range(4000, 4000 + added))
    log.close()
    seen += [line["msg"] for line in lines]

    stored = [json.loads(raw)["msg"] for raw in folder.rank_log(1, 0).read_bytes().splitlines()]
    assert seen == [text for text in stored if "left out" in text or int(text) < 4000]
    assert any("left out" in text for text in seen)
