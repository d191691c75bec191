"""A standby's share of the CPU, on simulated nodes, and the end of its pauses."""

import math
import socket
import threading
from collections.abc import Callable

import pytest

from zrun.worker.startup import pace
from zrun.worker.startup.pace import SHARE, Pace, Pacer

IMPORTS = [0.3, *[0.002] * 800, 0.5, *[0.002] * 800]
"""CPU seconds between two chances to pause: Python's start, small modules, and a native library."""
TOTAL = sum(IMPORTS)


def simulate(
    rivals: Callable[[float], float], idle: Callable[[float], float], standbys: int = 2
) -> tuple[float, list[float]]:
    """When the standby is ready on two CPUs, and when its pauses ended. `rivals` share its CPU, and `idle` are free."""
    now, ran, waited, resumed = 0.25, 0.0, 0.0, []
    rule = Pace(standbys, 2, now)
    for cpu_s in IMPORTS:
        ran, waited, now = ran + cpu_s, waited + cpu_s * rivals(now), now + cpu_s * (1 + rivals(now))
        if rule.must_pause(ran, waited, now):
            while seconds := rule.sleep_s(now, now):
                rule.slept(seconds, idle(now) * seconds)
                now += seconds
            ran, waited, resumed = 0.0, 0.0, [*resumed, now]
    return now - 0.25, resumed


def test_on_a_cpu_of_its_own_a_standby_never_pauses():
    assert simulate(lambda _: 0.005, lambda _: 1) == (pytest.approx(TOTAL * 1.005), [])


@pytest.mark.parametrize(("rivals", "standbys", "share"), [(1, 2, SHARE), (20, 2, SHARE), (4, 8, SHARE / 4)])
def test_on_a_busy_node_it_gets_its_share_and_no_more_and_all_standbys_run_together(rivals, standbys, share):
    ready, resumed = simulate(lambda _: rivals, lambda _: 0, standbys)
    assert TOTAL / ready == pytest.approx(share, rel=0.01)
    assert resumed == pytest.approx([round(at) for at in resumed])


def test_idle_time_pays_a_debt_from_a_busy_start():
    ready, _ = simulate(lambda now: float(now < 5), lambda now: 2.0 * (now >= 5))
    assert ready == pytest.approx(5.75 + TOTAL - IMPORTS[0])


@pytest.mark.parametrize(("rivals", "idle", "within"), [(0.2, 1.6, 1.5), (0.45, 1.35, 1.9), (0.5, 1.0, 3)])
def test_it_uses_idle_time_that_is_less_than_a_cpu_each(rivals, idle, within):
    ready, _ = simulate(lambda _: rivals, lambda _: idle)
    assert ready < within * TOTAL


def test_short_waits_within_the_steps_are_not_idle_time():
    ready, _ = simulate(lambda _: 1, lambda _: 0.4)
    assert TOTAL / ready == pytest.approx(SHARE, rel=0.01)


@pytest.mark.parametrize(("quota", "idle_s"), [(math.inf, 6), (3, 1), (2, 0)])
def test_idle_cpus_that_a_quota_withholds_do_not_count(monkeypatch, quota, idle_s):
    readings, seen = iter([0, 6]), []  # six of eight CPUs are idle for one second
    monkeypatch.setattr(pace.os, "sched_getaffinity", lambda _: range(8))
    monkeypatch.setattr(pace, "cpu_quota", lambda: quota)
    monkeypatch.setattr(pace, "_read_times", lambda: (1000.0, 1000.0))
    monkeypatch.setattr(Pacer, "_read_idle_s", lambda _: next(readings))
    monkeypatch.setattr(Pace, "sleep_s", lambda *_: 1.0)
    monkeypatch.setattr(Pace, "slept", lambda _, _seconds, idle_s: seen.append(idle_s))
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.send(b"hurry")
        Pacer(theirs).pause()
    assert seen == [idle_s]


def test_a_word_from_the_shim_ends_this_pause_and_all_later_ones(monkeypatch):
    ran_s, asleep = iter(range(1000, 10**6, 1000)), threading.Event()
    monkeypatch.setattr(pace, "_read_times", lambda: (next(ran_s),) * 2)
    monkeypatch.setattr(Pacer, "_read_idle_s", lambda _: asleep.set() or 0.0)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        pacer = Pacer(theirs)
        imports = threading.Thread(target=lambda: (pacer.pause(), pacer.pause()), daemon=True)
        imports.start()
        assert asleep.wait(60)
        assert imports.is_alive()
        ours.send(b"hurry")
        imports.join(60)
        assert not imports.is_alive()


def test_the_kernel_counts_what_the_pace_needs():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        assert Pacer(theirs)._read_idle_s() > 0
    assert pace._read_times()[0] > 0
