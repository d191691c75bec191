"""When a new run's training is that of an unfinished run."""

from dataclasses import asdict, replace

import pytest

from zrun.core.run_dir import RunFolder
from zrun.formats import other_runs
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.resume.call_matching import Call
from zrun.restart.resume.settings import SHAPES
from zrun.restart.resume.unfinished_runs import find_run_of


@pytest.mark.parametrize(
    ("change", "rate", "is_edited", "expected"),
    [
        ({}, "0.1", False, "old"),
        ({}, "0.2", False, None),
        ({}, "0.2", True, "old"),
        ({"seed": 2}, "0.1", False, None),
        ({"directory": "/"}, "0.1", True, None),
        ({"settings": {SHAPES: "wide"}}, "0.1", True, None),
    ],
)
def test_the_folder_and_the_settings_decide(tmp_path, change, rate, is_edited, expected):
    call = Call(str(tmp_path), "train.py:9", "", settings={SHAPES: "narrow"}, seed=1)
    ledger = Ledger(RunFolder(tmp_path / "old").node("a"), attempt=1, rank=0)
    ledger.node_dir.mkdir(parents=True)
    ledger.append("training", id="t", call=asdict(call))
    ledger.append("settings", id="t", settings={"lr": "0.1"})

    folder = RunFolder(tmp_path / "new")
    folder.root.mkdir()
    other_runs.offer(folder, [other_runs.OtherRun("old", is_edited)])
    assert find_run_of(replace(call, **change), {"lr": rate}, folder) == expected
    assert find_run_of(call, {"lr": "0.1"}, folder) is None, "only the first training may give way"
