"""A standby's share of the CPU, on simulated nodes, and the end of its pauses."""

import socket
import threading
from collections.abc import Callable

import pytest

from zrun.worker.process import pace
from zrun.worker.process.pace import SHARE, Pace, Pacer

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
                rule.slept(seconds, idle(now) * seconds, now + seconds)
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


def test_a_debt_ends_when_the_node_becomes_idle():
    ready, _ = simulate(lambda now: float(now < 5), lambda now: 2.0 * (now >= 5))
    assert ready == pytest.approx(5.75 + TOTAL - IMPORTS[0])


def test_idle_cpus_that_a_quota_withholds_do_not_count():
    ready, _ = simulate(lambda _: 1, lambda _: 2)
    assert (TOTAL - IMPORTS[0]) / ready == pytest.approx(SHARE, rel=0.01)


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
