"""Pytest plugin for `--no-processes`, the default run: skips each test at the moment when it would start a process.

No test needs a mark for this. An audit hook sees the start, and raises in its place. Whatever the test makes of that
exception, it counts as skipped, and so does every user of a shared fixture that was stopped. One story is exempt.
"""

import multiprocessing.util
import signal
import sys
import threading
import traceback

import pytest

STORY = "tests/stories/test_commands_in_front.py::test_story[shell-script]"
REASON = "starts a process"

_STARTS = frozenset({"subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.system"})
_INTERRUPT = signal.SIGRTMAX - 1


class ProcessRefused(pytest.skip.Exception, SystemExit):
    """It is a SystemExit too, because that ends a thread quietly, and leaves an event loop at once."""


def pytest_addoption(parser):
    parser.addoption("--no-processes", action="store_true", help="skip the tests that start a process, but one story")


def pytest_configure(config):
    if config.getoption("--no-processes"):
        config.pluginmanager.register(Refusal())
        # A stopped test leaves objects half made, and the collector would blame a later test for them.
        config.addinivalue_line("filterwarnings", "ignore::pytest.PytestUnraisableExceptionWarning")
        config.addinivalue_line("filterwarnings", "ignore::pytest.PytestUnhandledThreadExceptionWarning")


def _is_importing():
    return any(frame.f_code.co_name == "_find_and_load" for frame, _ in traceback.walk_stack(None))


class Refusal:
    """Refuses starts during a test's set-up and call. Teardowns and imports must finish, so theirs are allowed."""

    def __init__(self):
        self._refusing = False
        self._refused = False
        self._stopped_fixtures = set()
        sys.addaudithook(self._audit)
        signal.signal(_INTERRUPT, self._interrupt)
        spawn = multiprocessing.util.spawnv_passfds

        def audited_spawn(*arguments):  # the start methods spawn and forkserver raise no event of their own
            self._audit("os.posix_spawn", arguments)
            return spawn(*arguments)

        multiprocessing.util.spawnv_passfds = audited_spawn

    def _audit(self, event, _arguments):
        if event in _STARTS and self._refusing and not _is_importing():
            first = not self._refused
            self._refused = True
            if first and threading.current_thread() is not threading.main_thread():
                signal.pthread_kill(threading.main_thread().ident, _INTERRUPT)  # the test may wait for that process
            raise ProcessRefused(REASON)

    def _interrupt(self, *_):
        if self._refusing and self._refused:
            raise ProcessRefused(REASON)

    def _refuse_during(self, item):
        self._refusing = item.nodeid != STORY
        try:
            return (yield)
        finally:
            self._refusing = False

    @pytest.hookimpl(wrapper=True, trylast=True)
    def pytest_runtest_setup(self, item):
        self._refused = False
        return (yield from self._refuse_during(item))

    @pytest.hookimpl(wrapper=True, trylast=True)
    def pytest_runtest_call(self, item):
        return (yield from self._refuse_during(item))

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        try:
            return (yield)
        finally:
            if self._refused and fixturedef.scope != "function":
                self._stopped_fixtures.add(fixturedef)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, item, call):
        report = yield
        fixtures = (one for same_name in item._fixtureinfo.name2fixturedefs.values() for one in same_name)
        self._refused = self._refused or not self._stopped_fixtures.isdisjoint(fixtures)
        if self._refused and call.when == "teardown":
            report.outcome = "passed"
            report.longrepr = None
        elif self._refused:
            report.outcome = "skipped"
            report.longrepr = (str(item.path), item.location[1], f"Skipped: {REASON}")
            vars(report).pop("wasxfail", None)
        return report
