"""The agent's loop does not depend on the thread that samples."""

import queue
import threading

from zrun.agent.host.usage import UsageMeter, ZrunMemory
from zrun.agent.monitor.growth import GrowthMonitor


def test_a_blocked_sample_delays_nothing_and_a_failed_one_is_reported_once(monkeypatch):
    entered = queue.Queue()
    released = threading.Event()

    def measure(*_):
        entered.put(threading.current_thread())
        released.wait()
        raise ValueError("odd /proc")

    monkeypatch.setattr(UsageMeter, "measure", measure)
    warnings = []
    monitor = GrowthMonitor("a", None, warnings.append)
    monitor.poll([], ZrunMemory(), 0)
    thread = entered.get(timeout=60)
    monitor.poll([], ZrunMemory(), 0)
    assert monitor.shortages(0)["suspects"] == []
    released.set()
    thread.join(60)
    for _ in range(2):
        monitor.poll([], ZrunMemory(), 0)
    assert warnings == ["memory and open files are no longer watched: ValueError: odd /proc"]
