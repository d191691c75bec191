"""Pytest plugin that selects the tests of each tier of ./tests/run."""

import glob
import os
import shutil
import tomllib
from collections import Counter

import pytest
from tests import rotation

FIXTURE_NEEDS = {
    "browser": ("chromium",),
    "slurm": ("root", "slurmctld"),
    "sshd": ("root", "sshd"),
    "make_hosts": ("root", "ip", "nft"),
    "schema": ("initdb",),
    "null_gpu_env": ("g++",),
}
"""A test that uses one of these fixtures needs no `system` marker of its own."""

pytest_plugins = ["tests.costs", "tests.forking.starts", "tests.rotation", "tests.scheduling"]

_skipped = []


def pytest_addoption(parser):
    parser.addoption("--system", action="store_true", help="run tests that need system programs or root; skip nothing")
    parser.addoption("--quick", action="store_true", help="skip the tests marked extended")
    parser.addoption("--kubernetes", action="store_true", help="run the tests that start a Kubernetes cluster")
    parser.addoption("--gpu", action="store_true", help="run the device tests on CUDA and NCCL, not on the simulator")


def _requirements(item):
    marked = {name for marker in item.iter_markers("system") for name in marker.args}
    return sorted(marked.union(*(FIXTURE_NEEDS.get(fixture, ()) for fixture in item.fixturenames)))


def _available(name):
    if name == "root":
        return os.geteuid() == 0
    path = [os.environ["PATH"], "/usr/sbin", "/sbin", *glob.glob("/usr/lib/postgresql/*/bin")]  # noqa: PTH207
    return shutil.which(name, path=os.pathsep.join(path)) is not None


def _mark_claims(config, items, *, whole_suite):
    claims = tomllib.loads((config.rootpath / "tests" / "claims.toml").read_text())
    for claim, prefix in claims.items():
        item = next((item for item in items if item.nodeid.startswith(f"tests/{prefix}")), None)
        if item is not None:
            item.add_marker("claim")
            _make_cold(item, items)
            if item.get_closest_marker("long"):
                item.add_marker("extended")
        elif whole_suite:
            raise pytest.UsageError(f"tests/claims.toml: no test matches {claim!r}")


def _make_cold(item, items):
    """Also mark the tests that share a job with `item`, because whichever runs first starts it."""
    item.add_marker("cold")
    if "make_job_once" in item.fixturenames:
        for other in items:
            if other.path == item.path and "make_job_once" in other.fixturenames:
                other.add_marker("cold")


@pytest.hookimpl(tryfirst=True)  # before -m selects by marker
def pytest_collection_modifyitems(config, items):
    whole_suite = config.args == ["tests"] and not config.getoption("--ignore") and not config.getoption("lf", False)
    _mark_claims(config, items, whole_suite=whole_suite)
    rotation.mark_drawn(config, items, whole_suite=whole_suite)
    if not config.getoption("--kubernetes"):
        config.hook.pytest_deselected(items=[item for item in items if "kubernetes" in item.fixturenames])
        items[:] = [item for item in items if "kubernetes" not in item.fixturenames]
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


def pytest_terminal_summary(terminalreporter):
    if _skipped:
        terminalreporter.section("skipped; ./tests/run --system runs these")
        for (path, reason), count in sorted(Counter(_skipped).items()):
            terminalreporter.line(f"{count:4} in {path}: {reason}")


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session):
    if _skipped and session.exitstatus == 0 and session.config.getoption("--system"):
        print("\n--system allows no skipped test")
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
