"""Pytest plugin for `--costs`, which prints the slowest files, the CPU time and the number of torch imports.

The last two are those of the whole machine, so they mean something only when nothing else runs on it.
"""

import ctypes
import importlib.util
import os
import py_compile
import struct
import time
from collections import Counter
from pathlib import Path

import pytest

_IN_OPEN, _IN_CLOSE_NOWRITE = 0x20, 0x10


def pytest_addoption(parser):
    parser.addoption("--costs", action="store_true", help="print the slowest files, CPU time and torch imports")


def pytest_configure(config):
    if config.getoption("--costs") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Costs())


class TorchImports:
    """Counts how often the bytecode of torch.version is opened, which needs nothing in the importing processes."""

    def __init__(self):
        source = Path(importlib.util.find_spec("torch").origin).with_name("version.py")
        bytecode = Path(importlib.util.cache_from_source(source))
        if not bytecode.exists():
            py_compile.compile(source)
        libc = ctypes.CDLL(None, use_errno=True)
        self._events = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        # The kernel merges equal events that follow each other, so closes are watched too.
        if libc.inotify_add_watch(self._events, bytes(bytecode), _IN_OPEN | _IN_CLOSE_NOWRITE) < 0:
            raise OSError(ctypes.get_errno(), "cannot watch for imports of torch")

    def finish(self):
        with open(self._events, "rb") as events:  # noqa: PTH123
            return sum(bool(mask & _IN_OPEN) for _, mask, _, _ in struct.iter_unpack("iIII", events.read() or b""))


def _busy_cpu_s():
    user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


class Costs:
    def __init__(self):
        self._imports = TorchImports()
        self._files = Counter()
        self._started, self._busy_before = time.monotonic(), _busy_cpu_s()

    def pytest_runtest_logreport(self, report):
        self._files[report.fspath] += report.duration

    @pytest.hookimpl(trylast=True)
    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.section("slowest files")
        for path, seconds in self._files.most_common(30):
            terminalreporter.line(f"{seconds:6.1f}s {path}")
        cpu_s = _busy_cpu_s() - self._busy_before
        cores = cpu_s / (time.monotonic() - self._started)
        terminalreporter.line(f"{self._imports.finish()} imports of torch; {cpu_s:.0f} CPU-s, {cores:.1f} cores busy")
