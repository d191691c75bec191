"""A warning signal to a task of srun waits for zrun's save, but is not lost if no save follows."""

import signal

from zrun.core import env
from zrun.core.ipc.heartbeat import Flag, create_heartbeat
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.settings import RankSettings
from zrun.watch.rank import held_warnings, script_handlers
from zrun.watch.rank.context import RankContext


def test_a_signal_to_the_rank_alone_reaches_its_handler_and_preempts_nothing(tmp_path, monkeypatch, request):
    monkeypatch.setenv(env.TASK, "1")
    monkeypatch.setattr(held_warnings, "_STOP_FOLLOWS_S", 0.0)
    create_heartbeat(tmp_path / "block", 0, 1, 0.0)
    rank = RankContext(0, 1, 1, RankSettings(), HeartbeatWriter(tmp_path / "block"))
    rank.raise_flag(Flag.STOPS_AT_STEP)

    handled = []
    before = signal.signal(signal.SIGUSR1, lambda number, _: handled.append(number))
    request.addfinalizer(lambda: signal.signal(signal.SIGUSR1, before))
    script_handlers.hold_handler(rank)
    signal.raise_signal(signal.SIGUSR1)
    assert handled == []

    rank.part(held_warnings.HeldWarnings).look(bytes([signal.SIGUSR1]), script_handlers.scripts_handler)
    assert handled == [signal.SIGUSR1]
    assert not rank.has_flag(Flag.TERM_SEEN)
    assert not rank.has_flag(Flag.WARNED)
