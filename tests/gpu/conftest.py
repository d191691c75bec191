"""Plays the selected tests' trials side by side, and runs each test as soon as its trials have ended.

A test has the parameter `trial`. Its fixtures `logs` and `bare` are what that trial and its reference have left.
"""

import importlib.util
import os
import signal
import tempfile
import time
from contextlib import closing
from pathlib import Path

import pytest
from tests.gpu import checks
from tests.gpu.jobs import Logs
from tests.gpu.schedule import play_all

_FOLDER = pytest.StashKey[Path]()
_OUTCOME = pytest.StashKey[tuple[str, str]]()
_CONSOLE_LINES = 30


def _trials_of(item):
    """The trials that a test needs, or none if it is skipped."""
    trial = item.callspec.params["trial"]
    return [] if _missing_modules(trial) else list(filter(None, (trial, trial.reference)))


def _missing_modules(trial):
    return [name for name in trial.needs if importlib.util.find_spec(name) is None]


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session):
    config = session.config
    if not config.getoption("--gpu") or config.getoption("--collect-only") or session.testsfailed:
        return None
    folder = Path(config.getoption("--gpu-logs") or tempfile.mkdtemp(prefix="zrun-gpu-tests-")).absolute()
    folder.mkdir(parents=True, exist_ok=True)
    config.stash[_FOLDER] = folder
    began_at = time.monotonic()

    def report(text):
        terminal = config.pluginmanager.getplugin("terminalreporter")
        terminal.write(f"\n{text}\n", flush=True)
        with (folder / "results.txt").open("a") as results:
            print(text, file=results)

    def run_ready_tests():
        for item in [item for item, trials in waiting.items() if ended.issuperset(trial.name for trial in trials)]:
            del waiting[item]
            config.hook.pytest_runtest_protocol(item=item, nextitem=None)
            report(f"[{time.monotonic() - began_at:3.0f} s] {_describe(item, folder)}")

    report(f"the logs go to {folder}")
    waiting = {item: _trials_of(item) for item in session.items}
    trials = {trial.name: trial for needed in waiting.values() for trial in needed}
    ended = set(trials) if config.getoption("--gpu-replay") else set()
    run_ready_tests()

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the jobs are ended, and their logs kept
    played = play_all(
        [trial for trial in trials.values() if trial.name not in ended],
        folder,
        most_ranks=config.getoption("--gpu-ranks") or len(os.sched_getaffinity(0)) * 3 // 2,
        limit_s=config.getoption("--gpu-seconds"),
        settings=config.getoption("--gpu-set"),
    )
    with closing(played):
        for trial in played:
            ended.add(trial.name)
            run_ready_tests()
            if session.shouldfail:
                break
    return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if call.excinfo is not None:
        reason = str(call.excinfo.value).partition("\nassert ")[0]
        item.stash[_OUTCOME] = (report.outcome.upper(), f"\n    {call.excinfo.typename}: {reason[:1500]}")
    if report.failed and _FOLDER in item.config.stash:
        for trial in _trials_of(item):
            logs = Logs(item.config.stash[_FOLDER] / trial.name)
            report.sections.append((f"the end of {logs.folder}/console.log", "\n".join(logs.console[-_CONSOLE_LINES:])))
    return report


def _describe(item, folder):
    outcome, reason = item.stash.get(_OUTCOME, ("PASSED", ""))
    trial = item.callspec.params["trial"]
    try:
        facts = checks.summarize(Logs(folder / trial.name))
    except Exception as error:  # the other tests' results matter more
        facts = f"no summary ({error!r})"
    return f"{outcome} {trial.name}: {facts}{reason}"


def _read(config, trial):
    if missing := _missing_modules(trial):
        pytest.skip(f"needs {', '.join(missing)}")
    return Logs(config.stash[_FOLDER] / trial.name)


@pytest.fixture
def logs(pytestconfig, trial):
    return _read(pytestconfig, trial)


@pytest.fixture
def bare(pytestconfig, trial):
    return _read(pytestconfig, trial.reference)
