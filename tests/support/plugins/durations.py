"""Pytest plugin for `--store-durations`, which updates the long tests' seconds in tests/durations.json."""

import json

import pytest

FILE = "tests/durations.json"


def pytest_addoption(parser):
    parser.addoption("--store-durations", action="store_true", help=f"update {FILE} with the long tests that pass")


def pytest_configure(config):
    if config.getoption("--store-durations") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Durations())


def read_durations(config):
    return json.loads((config.rootpath / FILE).read_text())


class Results:
    """Joins the reports of a test's set-up, call and teardown."""

    def __init__(self):
        self._reports = {}

    def add(self, report):
        """Return the test's seconds if it has passed with this report, and otherwise None."""
        self._reports.setdefault(report.nodeid, []).append(report)
        if report.when != "teardown":
            return None
        reports = self._reports.pop(report.nodeid)
        phases = [phase.when for phase in reports if phase.passed or (phase.skipped and hasattr(phase, "wasxfail"))]
        # An interrupted test has no report of its call.
        return sum(phase.duration for phase in reports) if phases == ["setup", "call", "teardown"] else None


class Durations:
    def __init__(self):
        self._results = Results()
        self._measured = {}

    def pytest_runtest_logreport(self, report):
        seconds = self._results.add(report)
        if seconds is not None and "long" in report.keywords:
            self._measured[report.nodeid] = round(seconds, 1)

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self, session):
        root = session.config.rootpath
        durations = read_durations(session.config) | self._measured
        current = {test: seconds for test, seconds in durations.items() if (root / test.partition("::")[0]).exists()}
        (root / FILE).write_text(json.dumps(current, indent=0, sort_keys=True) + "\n")
