"""How long a rank that has raised waits for zrun's own save."""

from types import SimpleNamespace

import pytest

from zrun.core.ipc.heartbeat import StopKind
from zrun.state.saves import saving


@pytest.mark.parametrize(("request_kind", "waited_s", "warning_count"), [(StopKind.HOLD, 0, 0), (StopKind.NONE, 10, 1)])
def test_the_wait_does_not_delay_a_restart_from_a_snapshot(monkeypatch, request_kind, waited_s, warning_count):
    waits = []
    warnings = []
    monkeypatch.setattr(saving, "time", SimpleNamespace(monotonic=lambda: sum(waits)))
    manager = SimpleNamespace(
        _checkpointer=SimpleNamespace(in_flight_step=20, wait=waits.append),
        _context=SimpleNamespace(stop_request=lambda: SimpleNamespace(kind=request_kind), warn=warnings.append),
    )
    saving.CheckpointManager.abandon(manager)
    assert (sum(waits), len(warnings)) == (pytest.approx(waited_s, abs=0.1), warning_count)
