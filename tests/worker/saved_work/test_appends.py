"""Which of the files that a script appends to are reported as data, with the real audit hook."""

import logging
from pathlib import Path

from tests.worker.hooked import install

from zrun.core import env
from zrun.core.ipc.events import RankEventReader, RankEventWriter
from zrun.core.ipc.settings import RankSettings
from zrun.worker.rank.context import RankContext
from zrun.worker.saved_work import hooks

__all__ = ["install"]


def test_data_files_are_reported_once_and_logs_never(tmp_path, monkeypatch, install):
    monkeypatch.chdir(tmp_path)
    Path("old.csv").write_text("a,b\n")
    rank = RankContext(0, 1, 1, RankSettings(), notes=RankEventWriter(tmp_path / "notes"))
    monkeypatch.setenv(env.ATTEMPT_DIR, str(tmp_path / "attempt-1"))
    install(rank, "checkpoint-tracking")
    try:
        Path("fresh.csv").write_text("")
        logging.FileHandler("history.txt").close()
        for name in ("old.csv", "log_probs.jsonl", "old.csv", "fresh.csv", "train.log", "data.lock", "/dev/null"):
            Path(name).open("a").close()
    finally:
        hooks._installed.clear()
        rank.notes.close()
    notes = RankEventReader(tmp_path / "notes").read()
    assert [(note["path"], note["size"], note["emptied"]) for note in notes] == [
        (f"{tmp_path}/old.csv", 4, False),
        (f"{tmp_path}/log_probs.jsonl", 0, False),
        (f"{tmp_path}/fresh.csv", 0, True),
    ]
