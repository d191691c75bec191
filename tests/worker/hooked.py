"""Installs features of the hook table in the test's own process, and takes them out again."""

import importlib

import pytest

from zrun.core.hooks import patches
from zrun.core.hooks.table import FEATURES
from zrun.watch.hook_installer import install_feature


@pytest.fixture
def install(monkeypatch):
    """`install(rank, *features)` replaces what an earlier call installed under these names."""
    monkeypatch.setattr(patches, "_process", [])
    installed = {}

    def install(rank, *names):
        patches.configure(rank.settings.disable_hooks, rank.warn)
        for name in reversed(names):
            if earlier := installed.pop(name, None):
                earlier.remove()
        for name in names:
            installed[name] = install_feature(rank, FEATURES[name], importlib.import_module(FEATURES[name].modules[0]))

    yield install
    for acquired in reversed(installed.values()):
        if acquired:
            acquired.remove()
