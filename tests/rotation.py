"""Pytest plugin that divides the long tests into tenths, and marks one tenth as `drawn`. PYTEST_DONT_REWRITE

A test's tenth is a hash of its id, so it stays the same when other tests are added. Tests that share a job are hashed
by their file, so that only one tenth pays for the job.
"""

import hashlib
import tomllib

import pytest

MAX_TIMEOUT_S = 1200
"""A test that needs a longer limit does not belong in CI."""


def pytest_addoption(parser):
    parser.addoption("--tenth", type=int, choices=range(10), help="mark this tenth of the long tests as `drawn`")


def pytest_configure(config):
    config.addinivalue_line("markers", "drawn: in the tenth of the long tests that --tenth names")


def shares_fixture(item):
    """Whether the test uses something that is set up once for its file."""
    definitions = item._fixtureinfo.name2fixturedefs.values()
    return any(definition.scope in ("module", "class") for same_name in definitions for definition in same_name)


def tenth_of(item):
    key = item.nodeid.partition("::")[0] if shares_fixture(item) else item.nodeid
    return int.from_bytes(hashlib.sha256(key.encode()).digest()) % 10


def mark_drawn(config, items, *, whole_suite):
    excluded = [f"tests/{key}" for key in tomllib.loads((config.rootpath / "tests" / "rotation.toml").read_text())]
    long = [item for item in items if item.get_closest_marker("long") and not item.get_closest_marker("claim")]
    for prefix in excluded if whole_suite else ():
        if not any(item.nodeid.startswith(prefix) for item in long):
            raise pytest.UsageError(f"tests/rotation.toml: no long test matches {prefix!r}")
    for item in long:
        if item.nodeid.startswith(tuple(excluded)):
            continue
        if (timeout := item.get_closest_marker("timeout")) and timeout.args[0] > MAX_TIMEOUT_S:
            raise pytest.UsageError(f"{item.nodeid} may take over {MAX_TIMEOUT_S} s: list it in tests/rotation.toml")
        if tenth_of(item) == config.getoption("--tenth"):
            item.add_marker("drawn")
