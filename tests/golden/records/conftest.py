"""The archives of the releases since 0.6.0, as the next attempt's rank finds them."""

from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.support.golden.failures import ledger, run
from tests.support.golden.releases import version_of

from zrun.formats.checkpoint import manifest as manifests
from zrun.state.tensors.reader import CheckpointReader

__all__ = ["ledger", "run"]


def each_release(name):
    archives = sorted(Path(__file__).parents[1].glob(f"[0-9]*/{name}.tar.xz"))
    archives = [path for path in archives if version_of(path.parent) >= (0, 6)]
    assert archives
    return pytest.mark.parametrize("archive", archives, ids=lambda path: path.parent.name)


@contextmanager
def last_checkpoint(folder):
    path = max(folder.root.glob("checkpoints/step-*"))
    with CheckpointReader(path, manifests.read(path), 0, 1) as source:
        yield source
