"""The comparison finds what differs, and the rows let only their own differences pass."""

import json
from pathlib import Path

import pytest
from tests.transparency import rules
from tests.transparency.comparison import Fact, collect, compare
from tests.transparency.differences import DIFFERENCES, Difference, Form
from tests.transparency.sides import Side

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/changes.md"


def test_the_manual_states_every_row():
    page = PAGE.read_text()
    assert [row.subject for row in DIFFERENCES if row.quote not in page] == []


@pytest.mark.parametrize(
    ("subject", "bare", "zrun"),
    [
        ("status", 3, 100),
        ("status", 0, 105),
        ("starts", 1, 0),
        ("stdout", b"a\nb\n", b"a\n"),
        ("stdout", b"a\nb\n", b"a\nnew\nb\n"),
        ("stdout", b"a\n", b"a\nzrun: a line\n"),
        ("stderr", b"", b"job-0a1b2c SUCCEEDED: well\n  logs  here\nan error\n"),
        ("variable OMP_NUM_THREADS", None, "1"),
        ("variable PYTHONHASHSEED", "1", "2"),
        ("variable MASTER_PORT", None, "29500"),
        ("variable LD_PRELOAD", "users.so", "/cache/zrun-keep-path-1.so"),
        ("descriptor 1", "pipe, write", None),
        ("descriptor 7", "result, write", None),
        ("descriptor 7", None, "socket, read and write"),
        ("handler SIGHUP", "SIG_IGN", "SIG_DFL"),
        ("file ledger", b"once\n", b"once\nonce\n"),
    ],
)
def test_no_row_allows(subject, bare, zrun):
    remaining, _ = compare({Fact(subject): (bare, zrun)}, DIFFERENCES)
    assert list(remaining) == [Fact(subject)]


def test_no_row_can_allow_other_weights():
    anything = Difference(Form.BOTH, "Anything", "", (rules.other_value("*"),))
    facts = dict.fromkeys([Fact("weights model.pt"), Fact("file log")], ("one", "another"))
    assert compare(facts, [anything]) == ({Fact("weights model.pt"): ("one", "another")}, {anything})


def test_every_kind_of_fact_is_collected(tmp_path):
    made = [Side(tmp_path / name, has_zrun=False) for name in ("bare", "zrun")]
    for number, side in enumerate(made):
        script = f"echo {number} | tee log model.pt /dev/stderr; pwd > same; mkdir folder{number}; exit {number}"
        side.start(script)
        side.finish()
        (side.root / "facts" / "main-0").mkdir()
        for start in range(number + 1):
            (side.root / "facts" / "main-0" / str(start)).write_text(json.dumps({"variable A": start}))
    remaining, _ = compare(collect(*made), [])
    outside = ["status", "stdout", "stderr", "file log", "weights model.pt", "mode folder0", "mode folder1"]
    assert remaining.keys() == {*map(Fact, outside), Fact("starts", "main-0"), Fact("variable A", "main-0, start 2")}
