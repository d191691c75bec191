"""The program's save that follows zrun's own."""

from types import SimpleNamespace

import pytest
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import StopKind
from zrun.restart.saves import adapter_calls, save_adapter
from zrun.restart.saves.extra_saver import ExtraSaver
from zrun.restart.script_saves import room
from zrun.watch.errors import report
from zrun.watch.rank import context
from zrun.watch.rank.sigterm import EndedByAgent

__all__ = ["install", "start"]


@pytest.mark.parametrize(("enabled", "error"), [(True, None), (False, None), (True, OSError(28, "No space left"))])
def test_it_is_reported_and_a_full_disk_costs_a_warning_but_not_zruns_checkpoint(start, monkeypatch, enabled, error):
    class Program(save_adapter.SaveAdapter):
        def save(self, step, *, force):
            steps.append(step)
            if error and not room.make_room(error):
                raise error
            return "/out/checkpoint"

    attempt, steps, Program.enabled = start(1), [], enabled
    monkeypatch.setattr(context, "_here", [attempt.rank])
    monkeypatch.setattr(room, "holders", [pytest.fail])
    saver = ExtraSaver(attempt.rank, Program, after=SimpleNamespace(guard=None, on_any_rank=bool))
    for saver.step, request in ((7, StopKind.SAVE), (8, StopKind.NONE), (None, StopKind.SAVE)):
        saver.save(request, last=False)
    assert (steps, room.holders) == ([7] * enabled, [pytest.fail])
    assert attempt.of(RankEventKind.SCRIPT_SAVED, "path") == ["/out/checkpoint"] * (enabled and not error)
    assert len(attempt.of(RankEventKind.WARNING, "message")) == bool(error)


def test_a_save_that_the_end_of_the_grace_period_cuts_off_is_no_crash(start, monkeypatch):
    def move():
        try:
            raise OSError(18, "Invalid cross-device link")  # noqa: TRY301 - as in shutil.move
        except OSError:
            raise EndedByAgent  # noqa: B904 - a signal handler does that

    monkeypatch.setattr(context, "_here", [start(1).rank])
    with pytest.raises(EndedByAgent) as ended:
        adapter_calls.problem_of(move)
    assert not report.is_failure(ended.value)
