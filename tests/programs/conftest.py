"""Public training programs, for `./tests/run --programs`. They are installed in the cache, and never committed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.programs.network import loopback_namespace
from tests.support import build_cache, older_python

REQUIREMENTS = Path(__file__).with_name("requirements")


@pytest.fixture(scope="session", autouse=True)
def newer_cpp_library():
    """A wheel such as pyarrow's loads the system's libstdc++, which may be too old for conda-forge's torch."""
    with pytest.MonkeyPatch.context() as patch:
        if older_python.IS_RUNNING:
            patch.setenv("LD_PRELOAD", str(Path(sys.prefix, "lib/libstdc++.so.6")), prepend=":")
        yield


@pytest.fixture
def offline():
    """The words that go before a command so that it has no network but loopback, as for `Job.inside`."""
    with loopback_namespace() as inside:
        yield inside


@pytest.fixture(scope="session")
def program_packages():
    """`program_packages(name)`: a folder for PYTHONPATH, with the pins of requirements/NAME.txt.

    That file lists every package that the test environment lacks, because dependencies are not followed.
    """
    return lambda name: build_cache.installed(name, REQUIREMENTS / f"{name}.txt")


@pytest.fixture(scope="session")
def program_source():
    """`program_source(url, commit)`: a checkout, for a program whose training script is in no package.

    Without access to that host, set TEST_PROGRAM_REPOSITORIES to a folder that has a repository of the same name.
    """

    def checkout(url, commit):
        name = url.rpartition("/")[2]
        if local := os.environ.get("TEST_PROGRAM_REPOSITORIES"):
            url = Path(local, name).resolve().as_uri()

        def fetch(folder):
            for words in (["init"], ["fetch", "--depth=1", url, commit], ["checkout", "FETCH_HEAD"]):
                subprocess.run(["git", words[0], "-q", *words[1:]], cwd=folder, check=True)

        return build_cache.cached(f"{name}-{commit[:12]}", [], fetch)

    return checkout
