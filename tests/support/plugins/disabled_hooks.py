"""Pytest plugin that fails any test in which zrun has disabled a hook, unless it is marked `disables_hooks`.

zrun survives such an error with a warning, so the test itself would pass. After each test, the plugin looks for that
warning wherever it can land:

- a rank in the test's own process calls `RankContext.warn`;
- another process prints it, which pytest captures;
- a job writes it to its journal, notes and logs, in a temporary folder that the test or one of its fixtures has made.
"""

import contextlib
import os
import re
from pathlib import Path

import pytest

from zrun.watch.rank.context import RankContext

DISABLED = re.compile(
    r" was disabled after an error \(| is off because (?!of disable_hooks)| is incomplete because "
    r"|because of an error \("
)
_OUTPUTS = (".jsonl", ".notes", ".out", ".err", ".log")

_warnings = []
_searched = set()
"""The entries of pytest's base folder that earlier tests have made."""


def pytest_configure(config):
    config.addinivalue_line("markers", "disables_hooks: zrun is expected to disable a hook or a feature in this test")
    warn = RankContext.warn

    def recording(rank, message):
        _warnings.append(message)
        warn(rank, message)

    RankContext.warn = recording


def _written(base):
    """Yield the text of the outputs in the folders that are new."""
    new = {entry.path for entry in os.scandir(base) if entry.is_dir(follow_symlinks=False)} - _searched
    _searched.update(new)
    for folder, _, names in (found for top in new for found in os.walk(top)):
        for path in (Path(folder, name) for name in names if name.endswith(_OUTPUTS)):
            with contextlib.suppress(OSError):
                if path.is_file():
                    yield path.read_text(errors="replace")


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if call.when == "teardown":
        base = item.config._tmp_path_factory.getbasetemp()
        texts = [*_warnings, report.capstdout, report.capstderr, *_written(base)]
        _warnings.clear()
        found = sorted(
            {line for text in filter(DISABLED.search, texts) for line in filter(DISABLED.search, text.splitlines())}
        )
        if found and report.passed and not item.get_closest_marker("disables_hooks"):
            report.outcome = "failed"
            report.longrepr = "\n".join(
                ["zrun disabled a hook; if that is meant, mark the test disables_hooks:", *found]
            )
    return report
