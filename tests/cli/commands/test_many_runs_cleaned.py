"""`zrun clean` among many runs."""

import os

from zrun.cli.housekeeping import removal
from zrun.cli.main import main


def test_the_runs_that_stay_are_not_read_again_for_each_that_goes(make_run, monkeypatch):
    old = [make_run(f"old-{number:06x}", state="FAILED") for number in range(10)]
    for run in old:
        os.utime(run.verdict_file, (0, 0))
    # The name of this place only begins like that of the second old run.
    make_run("new-0000aa", state="FAILED", spec={"checkpoint": {"resume": f"{old[1].root}0/checkpoints"}})
    new = make_run("new-0000bb", state="FAILED", spec={"checkpoint": {"resume": f"{old[0].checkpoints}/step-000010"}})
    asked = []
    read_state = removal.read_state
    monkeypatch.setattr(removal, "read_state", lambda run: asked.append(run) or read_state(run))

    assert main(["clean", "--older-than", "30d", "--yes"]) == 0
    assert [run for run in old if run.root.exists()] == old[:1]
    assert asked.count(new) == 3, "twice until no more runs are kept, and once after the question"
