"""Only the script's own data files keep it from being restarted."""

import os
from types import SimpleNamespace

from zrun.core import env
from zrun.worker.saved_work.appends import Appends


def test_zruns_own_files_are_not_the_scripts_data(tmp_path, monkeypatch):
    monkeypatch.setenv(env.RUN_DIR, str(tmp_path / "run"))
    monkeypatch.setenv(env.SPOOL_DIR, str(tmp_path / "spool"))
    reported = []
    appends = Appends(SimpleNamespace(note=lambda _kind, path, **_: reported.append(path)))
    for name in ("run/saves.jsonl", "spool/rank-0.err", "spool.csv"):
        appends.opened(tmp_path / name, os.O_WRONLY | os.O_APPEND)
    assert reported == [str(tmp_path / "spool.csv")]
