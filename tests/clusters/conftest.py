"""Jobs on real clusters of this machine: a Slurm of three nodes, hosts behind a real sshd."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.clusters.login import Login
from tests.clusters.slurm import Slurm
from tests.clusters.sshd import Sshd
from tests.e2e.conftest import make_job  # noqa: F401 - a fixture of these tests too


@pytest.fixture(scope="module")
def slurm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Slurm]:
    made = Slurm(tmp_path_factory.mktemp("slurm"))
    try:
        made.start()
        yield made
    finally:
        made.stop()


@pytest.fixture
def login(slurm: Slurm, tmp_path: Path) -> Iterator[Login]:
    made = Login(tmp_path, slurm)
    yield made
    made.close()


@pytest.fixture(scope="module")
def sshd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sshd]:
    """Hosts a and b."""
    made = Sshd(Path(tmp_path_factory.mktemp("sshd")), ("a", "b"))
    try:
        made.start()
        yield made
    finally:
        made.stop()
