"""The ledger's record of a file operation that the tracker has missed, spelled out as release 0.11.0 writes it."""

from pathlib import Path
from unittest.mock import MagicMock

from zrun.formats.script_saves import history
from zrun.formats.script_saves.ledger import Ledger
from zrun.formats.script_saves.save_replay import replay_saves
from zrun.restart.script_saves.tracking_guard import warn_of_earlier_end

LEDGER = """
{"event": "stepped", "attempt": 1, "rank": 0, "world_size": 1, "release": "0.11.0"}
{"event": "written", "attempt": 1, "rank": 0, "path": "/out/model.pt", "step": 20, "kind": 2, "setup": false, "save": [1, 20], "new": true, "holds": 1, "release": "0.11.0"}
{"event": "missed", "attempt": 1, "rank": 0, "step": 20, "until_end": false, "release": "0.11.0"}
{"event": "missed", "attempt": 1, "rank": 0, "step": 30, "until_end": true, "release": "0.11.0"}
"""


def test_a_ledger_says_what_it_may_lack(tmp_path):
    (tmp_path / "saved-work.jsonl").write_text(LEDGER)
    entries = Ledger(tmp_path, attempt=2, rank=0).read_earlier_attempts()
    assert history.existing_saved_files(entries)[Path("/out/model.pt")].may_be_replaced
    assert [save.is_fully_recorded for save in replay_saves(entries)] == [False]

    warn_of_earlier_end(rank := MagicMock(rank=0, attempt=2), entries)
    assert "had ended after step 30" in rank.warn.call_args.args[0]
