"""What is charged for snapshots, on a clock that the test moves."""

from types import SimpleNamespace

import pytest

from zrun.state.memory import exchange as snapshot_exchange
from zrun.state.memory.readings import Spending
from zrun.state.snapshot.sealing import Snapshot
from zrun.watch.rank.consensus import Consensus


@pytest.mark.parametrize(("lead_s", "lost_s"), [(0.0, 0.0), (0.25, 0.25), (30.0, 1.0)])
def test_copying_sealing_and_the_lost_lead_are_each_charged_once_and_allocating_is_not(monkeypatch, lead_s, lost_s):
    now = [0.0]

    def spend(seconds):
        now[0] += seconds

    monkeypatch.setattr(snapshot_exchange, "time", SimpleNamespace(perf_counter=lambda: now[0]))
    monkeypatch.setattr(snapshot_exchange, "synchronize", lambda _: spend(lead_s))
    spending = Spending(None)
    exchange = snapshot_exchange.SnapshotExchange(Consensus(0, 1), 1, 0, spending)
    snapshots = SimpleNamespace(is_sealing=False, pending=None, slots_being_read=lambda: (False, False))

    def meet(step, *, accumulating=False):
        spend(1)
        exchange.step_done()
        return exchange.exchange_measurements(snapshots, step, accumulating=accumulating, device_s=0).worst_measurements

    exchange.await_devices(set())
    exchange.exchange_measurements(snapshots, 1, accumulating=False, device_s=0)
    with exchange.timed_pause():
        spend(10)
    snapshots.pending = Snapshot(1, 0, setup_s=8, indices=[], contended_s=3, sealed=True)
    meet(2, accumulating=True)
    for measured in (meet(3), meet(4)):
        assert (measured.step_s, measured.cost_s, measured.spent_s) == (1, 5 + lost_s, 5 + lost_s)
    assert spending.total_s == 13 + lost_s


@pytest.mark.parametrize(("has_mirrors", "cost_s"), [(False, 0.02), (True, 0.5)])
def test_with_mirrors_an_overlapped_snapshot_is_charged_like_a_blocking_one(has_mirrors, cost_s):
    exchange = snapshot_exchange.SnapshotExchange(Consensus(0, 1), 1, 0, Spending(None), has_mirrors=has_mirrors)
    pending = Snapshot(1, 0, setup_s=0, indices=[], overlapped_s=2, transfer_s=0.5, sealed=True)
    snapshots = SimpleNamespace(is_sealing=False, pending=pending, slots_being_read=lambda: (False, False))
    readiness = exchange.exchange_measurements(snapshots, 2, accumulating=False, device_s=0.02)
    assert readiness.worst_measurements.cost_s == cost_s
