"""The wrapper of `open`, through which loop capture flushes a script's logs."""

import io
import pickle
from pathlib import Path

import pytest

from zrun.capture.saving import script_logs
from zrun.core.hooks import patches
from zrun.core.ipc.settings import RankSettings
from zrun.watch.rank.context import RankContext


@pytest.fixture
def rank(monkeypatch):
    rank = RankContext(0, 1, 1, RankSettings())
    monkeypatch.setattr(patches, "_process", [])
    patches.configure([], rank.warn)
    acquired = patches.acquire("log-flushing")
    monkeypatch.setattr(script_logs, "acquire", lambda _: acquired)
    script_logs.install(rank)
    yield rank
    acquired.remove()


@pytest.mark.parametrize("at_boundary", [True, False])
@pytest.mark.parametrize("mode", ["w", "a", "a+", "ab"])
def test_open_logs_are_flushed(rank, tmp_path, mode, at_boundary):
    with (tmp_path / "log").open(mode) as log:
        log.write(b"1," if "b" in mode else "1,")
        assert (tmp_path / "log").read_text() == ""
        rank.poll(at_boundary=at_boundary)
        assert (tmp_path / "log").read_text() == "1,"


def test_open_still_behaves_like_the_builtin(rank, tmp_path):
    class Storage:
        opener = open

    assert pickle.loads(pickle.dumps(open)) is open is io.open
    with pytest.raises(FileNotFoundError) as raised:
        Storage().opener(tmp_path / "missing")
    assert [entry.path for entry in raised.traceback] == [Path(__file__)]


@pytest.mark.disables_hooks
def test_an_error_in_log_tracking_does_not_break_open(rank, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(script_logs, "stat", None)
    for text in "ab":
        (tmp_path / "log").write_text(text)
    assert (tmp_path / "log").read_text() == "b"
    assert capsys.readouterr().err.count("flushing of log files was disabled") == 1
