"""A Session in one of the script's own ranks has another context, so the rank's heartbeat stands still."""

from unittest.mock import MagicMock

from zrun.core.ipc.heartbeat import Flag, create_heartbeat
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.settings import RankSettings
from zrun.restart.script_saves import hooks
from zrun.watch.rank.context import RankContext


def test_a_session_suspends_the_time_limits_with_a_warning(tmp_path, monkeypatch, capsys):
    rank = RankContext(rank=0, world_size=1, attempt=1, settings=RankSettings(), is_spawned_worker=True)
    create_heartbeat(tmp_path / "heartbeat", 0, 1, 0.0)
    rank.heartbeat = HeartbeatWriter(tmp_path / "heartbeat")
    monkeypatch.setattr(hooks, "_installed", [MagicMock(rank=rank)])

    hooks.session_begins()

    assert rank.has_flag(Flag.REPLACED)
    assert "steps and hangs are not watched" in capsys.readouterr().err
