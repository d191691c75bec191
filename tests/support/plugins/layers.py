"""Pytest plugin for `--layer NAME`: that layer's tests and its story, while the later layers cannot be imported.

The block holds in pytest's process and its forks. A story sets up the same block in its ranks.
"""

import sys

import pytest

LAYERS = ["watch", "restart", "state", "capture"]
_STORY = "tests/e2e/test_layers.py::test_a_killed_{}"
STORIES = {
    "watch": _STORY.format("trainer_resumes_as_far_as_its_layers_allow[watch-0]"),
    "restart": _STORY.format("trainer_resumes_as_far_as_its_layers_allow[restart-10]"),
    "state": _STORY.format("trainer_resumes_as_far_as_its_layers_allow[state-12]"),
    "capture": _STORY.format("loop_resumes_from_its_captured_state"),
}


def packages_after(layer):
    return [f"zrun.{later}" for later in LAYERS[LAYERS.index(layer) + 1 :]]


class Blocker:
    def __init__(self, packages):
        self._packages = packages

    def find_spec(self, name, *_):
        if name in self._packages:
            pytest.fail(f"{name} is a later layer; move this test to it")  # no guard of zrun's catches this


def pytest_addoption(parser):
    parser.addoption("--layer", choices=LAYERS, help="run this layer's tests and story, without the later layers")


def pytest_configure(config):
    if (layer := config.getoption("--layer")) is None:
        return
    blocked = packages_after(layer)
    if loaded := [package for package in blocked if package in sys.modules]:
        raise pytest.UsageError(f"a plugin has imported {loaded[0]}")
    sys.meta_path.insert(0, Blocker(blocked))
    if config.args == ["tests"]:
        config.args = [f"tests/{layer}", STORIES[layer]]


def pytest_collection_modifyitems(config, items):
    """The other long tests are left to their shards."""
    if layer := config.getoption("--layer"):
        left = [item for item in items if item.get_closest_marker("long") and item.nodeid != STORIES[layer]]
        config.hook.pytest_deselected(items=left)
        items[:] = [item for item in items if item not in left]
