"""Stored state, prefetching and risks, for the tests of a resume."""

import copy

import pytest

from zrun.core.hooks import patches
from zrun.core.ipc.settings import RankSettings
from zrun.state.loaders import batch_seeding
from zrun.state.tensors.values import decode, encode
from zrun.watch.rank import context


@pytest.fixture(autouse=True)
def risks(monkeypatch):
    found, rank = [], context.RankContext(0, 1, 1, RankSettings())
    monkeypatch.setattr(rank, "report_risk", lambda code, what, _: found.append((code, what)))
    monkeypatch.setattr(context, "_here", [rank])
    monkeypatch.setattr(patches, "_process", [])
    yield found
    if (seeder := batch_seeding.get_seeder()) is not None:
        seeder.stop_seeding()


def stored(state):
    tensors = {}
    encoded = encode(state, "state", tensors)
    return decode(encoded, copy.deepcopy(tensors).__getitem__)


def prefetched(loader):
    """Reads one batch ahead, as Accelerate does."""
    batches = iter(loader)
    current = next(batches)
    for following in batches:
        yield current
        current = following
    yield current
