"""Pytest plugin for `--release`: CI's tests and a choice of the long ones, without those that this commit has passed."""

import json
import re
import subprocess
from collections import Counter

import pytest
from tests.support import build_cache, release
from tests.support.plugins import durations, tiers


def pytest_addoption(parser):
    parser.addoption("--release", action="store_true", help="run the release check, or what remains of it")


def pytest_configure(config):
    if not config.getoption("--release"):
        return
    if hasattr(config, "workerinput"):
        config.pluginmanager.register(Selection(Progress(config.workerinput["commit"]), config.workerinput["passed"]))
        return
    progress = Progress(find_commit(config.rootpath))
    passed = progress.read_passed()
    config.pluginmanager.register(Selection(progress, passed))
    config.pluginmanager.register(Recorder(progress, passed))


def find_commit(root):
    def git(*words):
        return subprocess.check_output(["git", *words], cwd=root, text=True).strip()

    try:
        changes = git("status", "--short", "--", ".", f":!{durations.FILE}")
        commit = git("rev-parse", "--short=12", "HEAD")
    except (OSError, subprocess.CalledProcessError) as error:
        raise pytest.UsageError(f"--release needs a git clone: {error}") from None
    if changes:
        raise pytest.UsageError(f"--release checks one commit, so commit or remove these changes first:\n{changes}")
    return commit


class Progress:
    """The files of one commit's check. They lie in the cache, so that a new clone continues too."""

    def __init__(self, commit):
        self.commit = commit
        self._folder = build_cache.CACHE / f"release-{commit}"
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.passed_file = self._folder / "passed.txt"
        self.left_file = self._folder / "left.json"

    def read_passed(self):
        self.passed_file.touch()
        return self.passed_file.read_text().splitlines()

    def add_passed(self, test):
        with self.passed_file.open("a") as file:
            file.write(f"{test}\n")


def find_required(config, tests):
    """The groups of tests of which the check needs one each."""
    from tests.docs import strategy_table  # making its table of combinations takes a second

    table = tiers.read_table(config, "tiers")["release"]
    groups = [[test] for test in tests if test.removeprefix("tests/").startswith(tuple(table))]

    folders = [path.name for path in (config.rootpath / "tests/golden").iterdir()]
    versions = sorted(filter(re.compile(r"\d+\.\d+\.\d+").fullmatch, folders), key=parse_version)
    wanted = [versions[0], *versions[-2:]]  # the last may be the release that is being checked
    golden = [test for test in tests if test.startswith("tests/golden/")]
    groups += [[test] for test in golden if any(version in test for version in wanted)]

    tests_by_cell = strategy_table.find_tests()
    return groups + [tests_by_cell[cell] for cell, text in strategy_table.read_cells().items() if text == "Yes"]


def parse_version(version):
    return tuple(map(int, version.split(".")))


class Selection:
    def __init__(self, progress, passed):
        self._progress = progress
        self._passed = set(passed)

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, config, items):
        collected = [item.nodeid for item in items]
        yield  # the tiers have marked the tests, and `-k` may have narrowed them
        shards = tiers.read_table(config, "tiers")["shards"]
        shard_by_test = {item.nodeid: tiers.shard_of(item, shards) for item in items}
        in_ci = [test for test, shard in shard_by_test.items() if shard == "gate"]
        long_tests = [test for test, shard in shard_by_test.items() if shard != "gate"]

        required = find_required(config, shard_by_test)
        if tiers.is_whole_suite(config) and (missing := set().union(*required).difference(collected)):
            raise pytest.UsageError(
                f"the manual's table of combinations relies on tests that do not exist: {sorted(missing)}"
            )
        groups = [[test for test in group if test in shard_by_test] for group in required]
        seconds = release.estimate_durations(long_tests, durations.read_durations(config))
        chosen = release.choose(seconds, in_ci=in_ci, groups=list(filter(None, groups)))

        left = {test: shard_by_test[test] for test in long_tests if test not in chosen and test not in self._passed}
        if getattr(config, "workerinput", {}).get("workerid", "gw0") == "gw0":
            self._progress.left_file.write_text(json.dumps(left, indent=0))
        tiers.keep(config, items, lambda item: item.nodeid not in left and item.nodeid not in self._passed)


class Recorder:
    def __init__(self, progress, passed):
        self._progress = progress
        self._passed_before = passed
        self._results = durations.Results()

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node):
        """A worker that replaces a crashed one must collect the same tests, although more have passed by then."""
        node.workerinput.update(commit=self._progress.commit, passed=self._passed_before)

    def pytest_sessionstart(self):
        self._progress.left_file.unlink(missing_ok=True)

    def pytest_runtest_logreport(self, report):
        if self._results.add(report) is not None:
            self._progress.add_passed(report.nodeid)

    def pytest_sessionfinish(self, session):
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._passed_before:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter):
        if not self._progress.left_file.exists():  # the collection has not ended
            return
        left = Counter(json.loads(self._progress.left_file.read_text()).values())
        terminalreporter.section("left to the weekly run")
        for shard, count in sorted(left.items()):
            terminalreporter.line(f"{count:4} in the shard {shard}")
        terminalreporter.line(f"Also --programs and --kubernetes. The shards' tests are in {self._progress.left_file}")
        passed = len(self._progress.read_passed())
        terminalreporter.line(
            f"{self._progress.commit} has passed {passed} tests, {len(self._passed_before)} of them in earlier runs. "
            "The same command runs only what has not passed."
        )
