"""Pytest plugin that tells xdist which tests must run on one worker, in order. PYTEST_DONT_REWRITE

xdist's own groups rely on changing a test's id, which pytest 9.2 ignores. So the workers, which collect the tests,
write each one's group to a file that the controller's scheduler reads.
"""

import functools
import json
import os
import tempfile
from pathlib import Path

import pytest


def _starts_jobs(item):
    folders = ("stories", "combinations", "e2e", "transparency", "clusters", "integrations", "device", "null_gpu")
    return item.nodeid.startswith(tuple(f"tests/{folder}/" for folder in folders))


def _shares_fixture(item):
    """Whether the test uses something that is set up once for its file."""
    definitions = item._fixtureinfo.name2fixturedefs.values()
    return any(definition.scope in ("module", "class") for same_name in definitions for definition in same_name)


def group_of(item):
    """Tests that start jobs are handed out singly. The others stay with their file, as do tests that share a job."""
    heavy = "make_hosts" in item.fixturenames  # two of these at once would starve each other
    single = _starts_jobs(item) and not heavy and not _shares_fixture(item)
    return item.nodeid if single else item.nodeid.partition("::")[0]


@functools.cache
def _groups_file(config):
    folder = tempfile.TemporaryDirectory(prefix="test-groups-")
    config.add_cleanup(folder.cleanup)
    return Path(folder.name, "groups.json")


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node):
    node.workerinput["groups_file"] = str(_groups_file(node.config))


def pytest_collection_modifyitems(config, items):
    items.sort(key=lambda item: not _starts_jobs(item))  # short tests last, so that all workers finish together
    if path := getattr(config, "workerinput", {}).get("groups_file"):
        own = Path(f"{path}.{os.getpid()}")
        own.write_text(json.dumps({item.nodeid: group_of(item) for item in items}))
        own.replace(path)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    from xdist.scheduler import LoadScopeScheduling

    groups = functools.cache(lambda: json.loads(_groups_file(config).read_text()))

    class Scheduler(LoadScopeScheduling):
        def _split_scope(self, nodeid):
            return groups()[nodeid]

    return Scheduler(config, log)
