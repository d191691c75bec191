"""The script's last save before a bad loss outlives its rotation, and the verdict learns where it is."""

import math
from contextlib import closing

import pytest

from zrun.core.ipc.events import RankEventReader, RankEventWriter
from zrun.core.ipc.settings import RankSettings
from zrun.formats.script_saves.history import SaveId
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves.keeping.backups import Backups
from zrun.restart.script_saves.keeping.last_healthy import LastHealthySave
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.metrics import recorder_of


@pytest.mark.parametrize(("steps", "kept"), [([10, 20, 30], [20]), ([10, 20, 28], [20, 28]), ([28], [28])])
def test_a_save_of_the_step_before_the_bad_loss_does_not_displace_the_one_before_it(tmp_path, steps, kept):
    saves = {tmp_path / f"save-{step}.pt": SaveId(1, step) for step in steps}
    with closing(RankEventWriter(tmp_path / "notes")) as notes:
        rank = RankContext(0, 2, 1, RankSettings(), event_writer=notes)
        recorder_of(rank).watch(28, {"loss": 1.0})
        recorder_of(rank).watch(29, {"loss": math.nan})
        keeper = LastHealthySave(rank, Backups(rank, Ledger(tmp_path, 1, 0), tmp_path / "preserved"))
        for path in saves:
            path.write_text(path.name)
            keeper.protect([path], path, saves, in_place=False)
            path.unlink()
    folder = tmp_path / "preserved/before-step-29"
    assert sorted(path.read_text() for path in folder.iterdir()) == [f"save-{step}.pt" for step in kept]
    *_, last = (note for note in RankEventReader(tmp_path / "notes").read() if note["kind"] == "healthy-save")
    assert (last["step"], last["path"]) == (kept[0], str(folder / f"save-{kept[0]}.pt"))
