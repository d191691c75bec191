"""A child process keeps the checkpoint of an earlier attempt before it replaces that."""

import pytest

from zrun.core import env
from zrun.core.ipc.settings import RankSettings
from zrun.formats.script_saves import replaced_saves
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves.keeping.child_preserver import ChildPreserver


@pytest.mark.parametrize("strict", [False, True])
def test_the_copy_may_go_to_make_room_unless_the_job_is_strict(tmp_path, monkeypatch, strict):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(env.RUN_DIR, str(tmp_path / "run"))
    monkeypatch.setenv(env.SETTINGS, RankSettings(strict=strict).to_json())
    node_dir = tmp_path / "run" / "node-a"
    node_dir.mkdir(parents=True)
    save = tmp_path / "last.pt"
    save.write_bytes(b"hours of work")
    fields = {"path": str(save), "step": 20, "kind": Kind.STATE, "setup": False, "save": [1, 20], "new": True}
    Ledger(node_dir, 1, 0).append("written", **fields)

    ledger = Ledger(node_dir, 2, 0)
    ChildPreserver(ledger).preserve(save, in_place=True)
    save.write_bytes(b"a new start")

    assert (tmp_path / "run/preserved/attempt-1/last.pt").read_bytes() == b"hours of work"
    assert bool(replaced_saves.list_copies(ledger.read())) is not strict
