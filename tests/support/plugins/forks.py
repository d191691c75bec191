"""Pytest plugin for the mark `forks`, for a test that forks pytest's own process, such as for a loader's workers.

It makes `fork` the default start method, as it is up to Python 3.13. A fork server's child would inherit nothing that
the test has set up, and would import torch again.
"""

import multiprocessing

import pytest

_THREADS_WARNING = r"ignore:This process .* is multi-threaded, use of fork:DeprecationWarning"


def pytest_configure(config):
    config.addinivalue_line("markers", "forks: forks pytest's process; `fork` is the default start method")


def pytest_itemcollected(item):
    if item.get_closest_marker("forks"):
        item.add_marker(pytest.mark.filterwarnings(_THREADS_WARNING))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """A hook and not a fixture, so that it also covers the module's fixtures that this test sets up."""
    if not item.get_closest_marker("forks"):
        return (yield)
    before = multiprocessing.get_start_method(allow_none=True)
    multiprocessing.set_start_method("fork", force=True)
    try:
        return (yield)
    finally:
        multiprocessing.set_start_method(before, force=True)
