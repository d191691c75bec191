"""The pages of a log hold each line once and in order, from either end."""

import json
import random

import pytest

from zrun.core.run_dir import RunFolder
from zrun.formats.logs import follow, pages
from zrun.formats.logs.follow import FileFollower, LogPosition
from zrun.formats.logs.gap import gap_line
from zrun.formats.logs.merge import Filter


def encode(lines):
    return b"".join(json.dumps(line).encode() + b"\n" for line in lines)


def write(folder, rank, data):
    path = folder.rank_log(1, rank)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_suffix(".new").write_bytes(data)
    path.with_suffix(".new").replace(path)


def ends(folder, ranks):
    return {rank: FileFollower(folder.rank_log(1, rank), at_end=True).place for rank in ranks}


@pytest.mark.parametrize("backwards", [False, True])
@pytest.mark.parametrize("seed", range(20))
def test_the_pages_hold_each_matching_line_once(tmp_path, monkeypatch, seed, backwards):
    rng = random.Random(seed)
    monkeypatch.setattr(follow, "_BLOCK", rng.choice([1, 100, 10_000]))
    folder = RunFolder(tmp_path)
    lines = [
        {"ts": f"{rng.randrange(30):02}", "rank": rng.randrange(3), "node": rng.choice("ab"), "msg": "x" * number}
        for number in range(80)
    ]
    lines.sort(key=lambda line: (line["ts"], line["rank"]))
    for rank in range(3):
        write(folder, rank, encode(line for line in lines if line["rank"] == rank) + b'{"msg": "unfinis')

    wanted = Filter(node="a", earliest_timestamp=rng.choice(["", "10"]))
    positions = ends(folder, range(3)) if backwards else dict.fromkeys(range(3), LogPosition())
    page = pages.Page([], positions, has_more=True)
    found = []
    while page.has_more:
        limits = {"count": rng.randint(1, 9), "most": rng.randint(1, 900)}
        page = pages.read_page(folder, 1, page.positions, wanted, **limits, backwards=backwards)
        found = page.lines + found if backwards else found + page.lines
    assert found == list(filter(wanted.accepts_line, lines))


@pytest.mark.parametrize(
    ("backwards", "count", "rest"),
    [
        (True, 1, [0, 1, "gap", 8]),
        (True, 2, [0, 1, "gap"]),
        (True, 5, [0, 1, "gap"]),
        (False, 1, [1, "gap", 8, 9]),
        (False, 5, ["gap", 8, 9]),
    ],
)
def test_a_log_that_is_shortened_between_two_pages_shows_its_gap(tmp_path, backwards, count, rest):
    folder = RunFolder(tmp_path)
    lines = [{"ts": "t", "n": number, "msg": "x" * 100} for number in range(10)]
    write(folder, 0, encode(lines))
    start = ends(folder, [0]) if backwards else {0: LogPosition()}
    page = pages.read_page(folder, 1, start, Filter(), count=count, most=10_000, backwards=backwards)

    marker, _ = gap_line({"ts": "t", "n": "gap"}, len(encode(lines[:2])), len(encode(lines[:8])))
    write(folder, 0, encode(lines[:2]) + marker + encode(lines[8:]))
    page = pages.read_page(folder, 1, page.positions, Filter(), count=99, most=10_000, backwards=backwards)
    assert [line["n"] for line in page.lines] == rest
