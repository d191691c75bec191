"""Pytest plugin that selects the tests of each tier of ./tests/run."""

import glob
import os
import shutil
import tomllib
from collections import Counter
from pathlib import Path

import pytest

FIXTURE_NEEDS = {
    "browser": ("chromium",),
    "slurm": ("root", "slurmctld"),
    "sshd": ("root", "sshd"),
    "make_hosts": ("root", "ip", "nft"),
    "schema": ("initdb",),
    "null_gpu_env": ("g++",),
}
"""A test that uses one of these fixtures needs no `system` marker of its own."""

JOB_FOLDERS = ("tests/e2e/", "tests/clusters/", "tests/device/", "tests/null_gpu/")
JOB_FIXTURES = {"make_job", "make_job_once", "sides"}
"""A test in one of those folders, or with one of these fixtures, starts a training job."""

pytest_plugins = [
    "tests.support.plugins.costs",
    "tests.support.plugins.disabled_hooks",
    "tests.support.plugins.durations",
    "tests.forking.starts",
    "tests.support.plugins.forks",
    "tests.support.plugins.frozen_heap",
    "tests.support.plugins.layers",
    "tests.support.plugins.no_processes",
    "tests.support.plugins.older_python",
    "tests.support.plugins.release",
    "tests.support.plugins.scheduling",
]
pytest.register_assert_rewrite("tests.stories.checker", "tests.stories.events", "tests.stories.promises")
pytest.register_assert_rewrite("tests.combinations.checks", "tests.combinations.starts", "tests.errors.checks")
pytest.register_assert_rewrite("tests.gpu.checks")
for area in Path(__file__).parents[1].iterdir():
    if area.is_dir() and area.name != "plugins":
        pytest.register_assert_rewrite(f"tests.support.{area.name}")

_skipped = []


def pytest_addoption(parser):
    parser.addoption("--system", action="store_true", help="run tests that need system programs or root; skip nothing")
    parser.addoption("--quick", action="store_true", help="skip the tests marked extended")
    parser.addoption("--few-seeds", action="store_true", help="play a fifth of the simulations' seeds")
    parser.addoption("--kubernetes", action="store_true", help="run the tests that start a Kubernetes cluster")
    parser.addoption("--programs", action="store_true", help="run the tests that install public training programs")
    parser.addoption("--gpu", action="store_true", help="run only the tests that need a real GPU")
    parser.addoption("--gpu-logs", metavar="FOLDER", help="where --gpu keeps its jobs' logs; a new folder by default")
    parser.addoption("--gpu-replay", action="store_true", help="start no job, and judge the logs in --gpu-logs")
    parser.addoption("--gpu-ranks", type=int, help="how many ranks may work at a time; 1.5 for each core by default")
    parser.addoption("--gpu-seconds", type=float, default=570, help="end the jobs of --gpu after this time")
    parser.addoption("--gpu-set", action="append", default=[], metavar="a.b=c", help="a setting for all jobs of --gpu")
    parser.addoption("--shard", help="run only this shard of tests/tiers.toml, or `gate` for the tests of CI")
    parser.addoption("--soak", type=float, metavar="MINUTES", help="draw random stories for this long")
    parser.addoption("--seed", type=int, help="the seed of the first story of --soak")


def pytest_configure(config):
    config.addinivalue_line("markers", "soak: only in ./tests/run --soak")
    config.addinivalue_line("markers", "cgroups_v1: only on a machine with cgroups of version 1")


def _requirements(item):
    marked = {name for marker in item.iter_markers("system") for name in marker.args}
    return sorted(marked.union(*(FIXTURE_NEEDS.get(fixture, ()) for fixture in item.fixturenames)))


def _available(name):
    if name == "root":
        return os.geteuid() == 0
    path = [os.environ["PATH"], "/usr/sbin", "/sbin", *glob.glob("/usr/lib/postgresql/*/bin")]  # noqa: PTH207
    return shutil.which(name, path=os.pathsep.join(path)) is not None


def read_table(config, name):
    return tomllib.loads((config.rootpath / "tests" / f"{name}.toml").read_text())


def _matching(items, prefix, *, required):
    found = [item for item in items if item.nodeid.startswith(f"tests/{prefix}")]
    if required and not found:
        raise pytest.UsageError(f"tests/claims.toml or tests/tiers.toml names {prefix!r}, but no test matches")
    return found


def _mark_tiers(config, items, *, whole_suite):
    """Mark the job tests as long, except for those of the gate. Without --system, the gate has only the stories."""
    claims = read_table(config, "claims").values()
    claimed = {item for prefix in claims for item in _matching(items, prefix, required=whole_suite)[:1]}
    listed = read_table(config, "tiers")["gate"]
    gate = {item for prefix in listed for item in _matching(items, prefix, required=whole_suite)}
    for item in items:
        starts_job = item.nodeid.startswith(JOB_FOLDERS) or not JOB_FIXTURES.isdisjoint(item.fixturenames)
        if starts_job and item not in gate:
            item.add_marker("long")
        if item in claimed:
            item.add_marker("claim")
        if starts_job or item.get_closest_marker("long"):
            item.add_marker("extended")


def shard_of(item, shards):
    if item.get_closest_marker("claim") or not item.get_closest_marker("long"):
        return "gate"
    test = item.nodeid.removeprefix("tests/")
    return next(name for name, prefixes in shards.items() if test.startswith(tuple(prefixes)))


def keep(config, items, wanted):
    config.hook.pytest_deselected(items=[item for item in items if not wanted(item)])
    items[:] = filter(wanted, items)


def is_whole_suite(config):
    return config.args == ["tests"] and not config.getoption("--ignore") and not config.getoption("lf", False)


@pytest.hookimpl(tryfirst=True)  # before -m selects by marker
def pytest_collection_modifyitems(config, items):
    _mark_tiers(config, items, whole_suite=is_whole_suite(config))
    if shard := config.getoption("--shard"):
        shards = read_table(config, "tiers")["shards"]
        if shard not in ("gate", *shards):
            raise pytest.UsageError(f"there is no shard {shard}; choose one of: gate {' '.join(shards)}")
        keep(config, items, lambda item: shard_of(item, shards) == shard)
    if not config.getoption("--soak"):
        keep(config, items, lambda item: not item.get_closest_marker("soak"))
    if not config.getoption("--programs"):
        keep(config, items, lambda item: not item.nodeid.startswith("tests/programs/"))
    keep(config, items, lambda item: item.nodeid.startswith("tests/gpu/") == config.getoption("--gpu"))
    if not config.getoption("--kubernetes"):
        keep(config, items, lambda item: "kubernetes" not in item.fixturenames)
    if not Path("/sys/fs/cgroup/freezer").is_dir():  # that is chosen at boot, so nothing can install it
        keep(config, items, lambda item: not item.get_closest_marker("cgroups_v1"))
    if config.getoption("--system") or config.getoption("--gpu"):
        return
    for item in items:
        if needed := _requirements(item):
            item.add_marker(pytest.mark.skip(reason=f"needs {', '.join(needed)}"))
        elif config.getoption("--quick") and item.get_closest_marker("extended"):
            item.add_marker(pytest.mark.skip(reason="slow, or needs a training framework"))


def pytest_runtest_setup(item):
    if missing := [name for name in _requirements(item) if not _available(name)]:
        pytest.fail(f"this test needs {', '.join(missing)}", pytrace=False)


def pytest_runtest_logreport(report):
    if report.skipped and not hasattr(report, "wasxfail"):
        _skipped.append((report.fspath, report.longrepr[-1].removeprefix("Skipped: ")))


def pytest_collectreport(report):
    pytest_runtest_logreport(report)


@pytest.hookimpl(tryfirst=True)
def pytest_report_teststatus(report, config):
    """The quick run counts the tests of the larger runs under the option that runs them."""
    if not (config.getoption("--no-processes") and report.skipped) or hasattr(report, "wasxfail"):
        return None
    reason = config.pluginmanager.getplugin("tests.support.plugins.no_processes").REASON
    option = "--full" if report.longrepr[-1].endswith(reason) else "--system"
    return f"left to {option}", "-", f"LEFT TO {option}"


def pytest_terminal_summary(terminalreporter):
    if _skipped and terminalreporter.config.getoption("--no-processes"):
        terminalreporter.section("left to the larger runs")
        for reason, count in Counter(reason for _, reason in _skipped).most_common():
            terminalreporter.line(f"{count:4} {reason}")
        terminalreporter.line("./tests/run --full runs those that start a process, and --system runs all of them")
    elif _skipped and not terminalreporter.config.getoption("--gpu"):
        terminalreporter.section("skipped; ./tests/run --system runs these")
        for (path, reason), count in sorted(Counter(_skipped).items()):
            terminalreporter.line(f"{count:4} in {path}: {reason}")


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session):
    if _skipped and session.exitstatus == 0 and session.config.getoption("--system"):
        print("\n--system allows no skipped test")
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
