"""Pytest plugin that hands each test marked `older_python` to a pytest of its own, in the second test environment.

The test's fixtures run there too, so it shares none of them with other tests.
"""

import functools
import os
import subprocess

import pytest
from tests.support import older_python

_variables = {}
"""The environment as it was before any test or plugin changed it."""


def pytest_configure(config):
    config.addinivalue_line("markers", f"older_python: its packages or stored files need Python {older_python.VERSION}")
    _variables.update({name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")})


def pytest_itemcollected(item):
    if item.get_closest_marker("older_python") and not older_python.IS_RUNNING:
        item.add_marker(pytest.mark.system("micromamba"))
        item.add_marker(pytest.mark.timeout(0), append=False)  # the inner run keeps the limit, and cleans up after it
        item.setup = lambda: None
        item.runtest = functools.partial(_hand_over, item)


def _hand_over(item):
    config, python = item.config, older_python.with_everything()
    options = ["-q", "--system", "-p", "no:cacheprovider", f"--basetemp={config._tmp_path_factory.mktemp('older')}"]
    options += [option for option in ("--programs", "--cold") if config.getoption(option)]
    if (limit := config.getoption("timeout")) is not None:
        options.append(f"--timeout={limit}")
    done = subprocess.run(
        [python, "-m", "pytest", *options, item.nodeid],
        cwd=config.rootpath,
        env=_variables | {"PATH": f"{python.parent}{os.pathsep}{_variables['PATH']}"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if done.returncode:
        pytest.fail(f"under {python}:\n{done.stdout}", pytrace=False)
