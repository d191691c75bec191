"""Which saves omit frozen tensors: those of a cache, and the user's only at a stop that is short of time."""

import time

import pytest
from tests.support.state.frozen import LAYER, SMALL, Tuned, stored_bytes, write_base

from zrun.core.ipc.settings import RankSettings
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.saves import frozen_saves
from zrun.state.saves.frozen_saves import FrozenSaves
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.stops import StopHandler


@pytest.mark.parametrize(
    ("is_cache", "step", "stop_in_s", "is_small"),
    [
        (True, 1, None, True),
        (True, 1, 1000, True),
        (True, 2, None, False),
        (False, 1, None, False),
        (False, 1, 1000, False),
        (False, 1, 2, True),
    ],
)
def test_which_saves_are_small(tmp_path, monkeypatch, is_cache, step, stop_in_s, is_small):
    """The user has asked for step 2. The disk is assumed to write a layer per second."""
    monkeypatch.setattr(frozen_saves, "_LEAST_BYTES", LAYER)
    monkeypatch.setattr(frozen_saves, "_LEAST_BYTES_IF_OWNED", LAYER)
    monkeypatch.setattr(frozen_saves, "_SLOW_BYTES_PER_S", LAYER)
    monkeypatch.setattr(StopHandler, "requested", lambda _: stop_in_s is not None)
    monkeypatch.setattr(StopHandler, "halfway", lambda _: time.time() + stop_in_s)
    model = Tuned(base=write_base(tmp_path / "base"))
    state = TrainState(model)
    identity = {"job": "j", "name": "j", "attempt": 1, "rank": 0, "world_size": 1, "seed": 0}
    checkpoints = Checkpointer(tmp_path / "saved", **identity, warn=pytest.fail)
    checkpoints.claim(0)
    saves = FrozenSaves(RankContext(0, 1, 1, RankSettings()), checkpoints)
    if is_cache:
        saves.treat_as_cache(may_store=lambda: True, is_requested=lambda step: step == 2)
    saves.set_up(state)
    saves.begin(restored=False, from_scratch=True)
    saves.step_done()
    checkpoints.frozen_tensors.wait()
    checkpoints.request(state, Progress(step), {}, plan=saves.plan(step))
    size = checkpoints.wait_for_result().bytes
    saves.end()
    assert (size < SMALL, size > 3 * LAYER, stored_bytes(tmp_path)) == (is_small, not is_small, 0)
