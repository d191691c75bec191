"""The archives of the releases since 0.6.0, as the next attempt's rank finds them."""

import math
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.support.golden.failures import ledger, run
from tests.support.golden.releases import version_of

from zrun.core.run_dir import RunFolder
from zrun.formats.checkpoint import manifest as manifests
from zrun.state.tensors.reader import CheckpointReader

__all__ = ["ledger", "run"]


def each_release(name, since=(0, 6), until=(math.inf,)):
    archives = sorted(Path(__file__).parents[1].glob(f"[0-9]*/{name}.tar.xz"))
    archives = [path for path in archives if since <= version_of(path.parent) <= until]
    assert archives
    return pytest.mark.parametrize("archive", archives, ids=lambda path: path.parent.name)


def launch_of(run):
    (root,) = run.root.parent.glob("golden-paths-*")
    return RunFolder(root)


@contextmanager
def last_checkpoint(folder):
    path = max(folder.root.glob("checkpoints/step-*"))
    with CheckpointReader(path, manifests.read(path), 0, 1) as source:
        yield source
