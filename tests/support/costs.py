"""Measures the work of a reader without a clock."""

import tracemalloc
from pathlib import Path


def count_bytes_read(action):
    """Return how many bytes this thread reads from files and pipes during `action()`."""

    def so_far():
        return int(Path("/proc/thread-self/io").read_text().split()[1])

    before = so_far()
    action()
    return so_far() - before


def measure_peak_bytes(action):
    """Return the most memory that `action()` holds in Python objects at once."""
    tracemalloc.start()
    try:
        action()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
