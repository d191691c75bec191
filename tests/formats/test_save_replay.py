"""Reading and replaying the ledger costs no more than its entries."""

import cProfile
import pstats

import pytest

from zrun.formats.script_saves.ledger import Ledger
from zrun.formats.script_saves.save_replay import replay_saves


def epochs(files, name, *, is_atomic):
    for step in (1, 2, 3):
        common = {"attempt": 1, "rank": 0, "step": step, "kind": 2, "setup": False, "save": [1, step]}
        for path in map(name.format, range(files)):
            yield common | {"event": "written", "path": f"{path}.tmp" if is_atomic else path, "holds": 0}
            if is_atomic:
                yield common | {"event": "moved", "path": f"{path}.tmp", "target": path}
        yield common | {"event": "written", "path": "/out/last.pt", "holds": 3}


def count_calls(entries):
    with cProfile.Profile() as profile:
        assert replay_saves(list(entries))[-1].state_files
    return pstats.Stats(profile).total_calls


@pytest.mark.parametrize("is_atomic", [False, True])
@pytest.mark.parametrize("name", ["/out/predictions/{}.pt", "/out/{}.pt", "/out/best-{}.pt", "/out/{}/scores.pt"])
def test_four_times_the_files_take_about_four_times_the_work(name, is_atomic):
    name = name.replace("{}", f"{is_atomic}-{{}}")  # no path is cached from another test
    few, many = (count_calls(epochs(files, name, is_atomic=is_atomic)) for files in (50, 200))
    assert many < 5 * few


def test_an_attempt_is_read_alone_and_a_truncated_line_costs_no_other(tmp_path):
    (tmp_path / "node-a").mkdir()
    for attempt in (1, 12, 2, 1, 2):
        Ledger(tmp_path / "node-a", attempt, 0).append("stepped")
        with (tmp_path / "node-a/saved-work.jsonl").open("a") as file:
            file.write('\n{"event": "written", "attempt": 2, "save": [2')
    ledger = Ledger(tmp_path / "node-a", 2, 0)
    assert [entry["attempt"] for entry in ledger.read()] == [1, 1, 2, 2, 12]
    assert ledger.read_attempt() == [{"event": "stepped", "attempt": 2, "rank": 0}] * 2
    assert Ledger(tmp_path / "node-a", 3, 0).read_attempt() == []
