"""Fixtures for all tests: an isolated run registry, a clean environment and a local S3 server."""

import itertools
import os
import signal
from collections.abc import Iterator

import pytest
from hypothesis import settings
from tests.support.s3_server import S3Server, served

os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")  # spinning OpenMP threads starve the tests that run in parallel

settings.register_profile("shared machines", deadline=None, derandomize=True)
settings.load_profile("shared machines")

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # Begun in the background of a script, which ignores Ctrl-C: the programs under test would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # begun under nohup
    signal.signal(signal.SIGHUP, signal.SIG_DFL)


_registries = itertools.count()


@pytest.fixture(autouse=True)
def _own_registry(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    if "tmp_path" in request.fixturenames:
        state = request.getfixturevalue("tmp_path") / "xdg-state"
    else:  # a folder would take longer to make than most of these tests take to run
        state = tmp_path_factory.getbasetemp() / f"xdg-state-{next(_registries)}"
    monkeypatch.setenv("XDG_STATE_HOME", str(state))
    monkeypatch.setenv("ZRUN_START_SEED", "")  # seeding a script sets it, so have it removed after the test too
    for name in [n for n in os.environ if n.startswith("ZRUN_")]:
        monkeypatch.delenv(name)


@pytest.fixture(scope="session")
def s3_process(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with served(tmp_path_factory.mktemp("s3") / "log") as server:
        yield server


@pytest.fixture
def s3(s3_process: S3Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    """A store with one empty bucket; this process and its children find it."""
    from zrun.core.storage import object_store

    s3_process.reset()
    for name, value in s3_process.env.items():
        monkeypatch.setenv(name, value)
    object_store.forget_clients()
    yield s3_process
    object_store.forget_clients()
