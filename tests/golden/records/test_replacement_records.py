"""The records of leases, moves and rescue saves, spelled out as release 0.9.0 writes them."""

from tests.decisions.playbook import asks, running

from zrun.core.host import lease
from zrun.core.host.procfs import Proc
from zrun.core.moves import Move
from zrun.core.run_dir import RunFolder
from zrun.decisions.events import Command
from zrun.formats.script_saves import rescue_files
from zrun.launch import moved_runs


def entry(event, attempt=1, **fields):
    return {"event": event, "attempt": attempt, "rank": 0, **fields}


def test_a_lease_names_its_holder(tmp_path):
    record = '{"host": "a", "machine": "boot pid:[1]", "pid": 7, "started": 90, "renewals": 12, "released": true}'
    (tmp_path / "lease.2").write_text(f"{record:<256}\n")
    holder = lease.Holder(2, "a", "boot pid:[1]", Proc(7, 90), renewals=12, has_released=True)
    assert lease.read_holder(tmp_path / "lease") == holder


def test_a_run_knows_where_it_last_ran(tmp_path):
    run = RunFolder(tmp_path / "train-0fc64f")
    run.root.mkdir()
    (run.root / "moved-to").write_text("/gone/train-0fc64f")
    assert moved_runs.find_move(run) == Move("/gone", str(tmp_path))


def test_the_journal_has_the_move():
    play = running().given(asks("stop"))
    moved = {"old": play.job.run_dir, "new": "/new/run"}
    assert play.given(Command("resume", who="launch", options={"moved": moved})).job.run_dir == "/new/run"


def test_a_checkpoint_that_a_rescue_save_has_truncated_comes_back(tmp_path):
    path = tmp_path / "last.pt"
    place = tmp_path / "preserved/rescue-1/last.pt"
    place.parent.mkdir(parents=True)
    place.write_text("the earlier save")
    path.touch()
    kept = entry("kept-for-rescue", path=str(path), place=str(place), step=9, joint=False)

    assert rescue_files.settle([kept, entry("rescue-undone", 2, failed_attempt=1, files=[])]) is None
    assert rescue_files.settle([kept]).fields["failed_attempt"] == 1
    assert path.read_text() == "the earlier save"
