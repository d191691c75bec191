"""Pytest plugin that keeps the libraries and the collected tests out of the garbage collector's way.

They are about a million objects. Each full collection would visit them all, and in a forked loader worker it would also
copy their pages. Each of zrun's searches for live optimizers would visit them too.
"""

import gc

import pytest
from hypothesis import given, strategies

_MANY_OBJECTS = 100_000


def _freeze():
    gc.collect()
    gc.freeze()


@given(strategies.none())
def _start_hypothesis(_):
    """Its first test looks for the holder of its generator with `gc.get_referrers`, and warns if that is frozen."""


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    _start_hypothesis()
    gc.disable()
    try:
        return (yield)
    finally:
        _freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item, nextitem):
    """Freeze again after a file that has imported a framework, or has called `gc.unfreeze`."""
    result = yield
    if nextitem is not None and nextitem.path != item.path and len(gc.get_objects()) > _MANY_OBJECTS:
        _freeze()
    return result


def pytest_unconfigure():
    gc.unfreeze()  # Triton's bindings would report its frozen objects as leaks
