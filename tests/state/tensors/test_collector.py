"""A snapshot does not set off the garbage collector, and leaves it as the script has set it."""

import gc
import os

import pytest
import torch

from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.slot import CopyOrigin
from zrun.state.tensors.collector import collector_paused


def test_the_collections_of_a_snapshot_do_not_grow_with_its_tensors(tmp_path):
    state = TrainState(torch.nn.ParameterList(torch.ones(1) for _ in range(3000)))
    saver = Checkpointer(tmp_path, job="j", name="j", attempt=1, rank=0, world_size=1, seed=0, warn=print)
    (tmp_path / "slot").touch()
    (tmp_path / "other").touch()
    snapshots = Snapshots({0: [str(tmp_path / "slot"), str(tmp_path / "other")]}, CopyOrigin("j", 1, 0, 1, {}), 1, 0)

    counts = []
    for step in (1, 2):
        snapshots.take(saver.capture(state, Progress(step)))
        counts.append(sum(generation["collections"] for generation in gc.get_stats()))
    assert counts[1] - counts[0] <= 3  # before the listing, after it, and after the copy


@pytest.mark.parametrize("is_enabled", [True, False])
def test_the_scripts_setting_survives_an_error(is_enabled):
    if not is_enabled:
        gc.disable()
    try:
        with pytest.raises(KeyError), collector_paused():
            raise KeyError
        assert gc.isenabled() == is_enabled
    finally:
        gc.enable()


@pytest.mark.forks
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_process_that_is_forked_during_the_pause_collects():
    with collector_paused():
        pid = os.fork()
        if not pid:
            os._exit(gc.isenabled())
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 1
