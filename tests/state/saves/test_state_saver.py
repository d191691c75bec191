"""A loop other than Session's can drive restoring, saving and stopping."""

from unittest.mock import patch

import pytest
import torch
from tests.state.session.epoch_loops import attempt

from zrun.core.ipc.heartbeat import StopKind
from zrun.formats.checkpoint.directory import scan
from zrun.restart.saves.save_interval import SaveClock
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress, RestoreResult
from zrun.state.components.train_state import TrainState
from zrun.state.saves.state_saver import StateSaver
from zrun.watch.rank.context import current_rank
from zrun.watch.steps.stops import StopHandler
from zrun.watch.steps.training import StepSource, training_of


class Trainer:
    """Step N adds N to a weight."""

    def __init__(self):
        self.step, self.steps_run = 0, []
        self.model = torch.nn.ParameterList([torch.zeros(1)])

    def progress(self):
        return Progress(self.step)

    def cursor_later(self):
        return dict

    def completed_epochs(self):
        return 0

    def train(self, total):
        saver = StateSaver(current_rank(), self)
        saver.open(TrainState(self.model), 0, 1)
        restored = saver.restore({"total_steps": total}, total, "single", 0)
        self.step = restored.step if restored else 0
        saver.save_initial(restored)
        saver.start_snapshots(restored)
        training = training_of(current_rank())
        training.begin(StepSource.FRAMEWORK, self.step)
        training.add_saver(saver)
        while self.step < total:
            self.step += 1
            training.begin_step(self.step)
            self.model[0].data += self.step
            self.steps_run.append(self.step)
            training.count_step(self.step)
            training.end_step(last=self.step == total)
        saver.finish()


def test_another_loop_saves_periodically_stops_and_resumes(tmp_path):
    stop = patch.object(StopHandler, "on_step_end", lambda _, step: StopKind.STOP if step == 3 else StopKind.NONE)
    with attempt(tmp_path, save_every_steps=2, keep_last=9), stop, pytest.raises(SystemExit, match="0"):
        Trainer().train(5)
    with attempt(tmp_path, save_every_steps=2, keep_last=9):
        (resumed := Trainer()).train(5)
    assert (resumed.steps_run, resumed.model[0].item()) == ([4, 5], 15)
    assert [found.step for found in scan(tmp_path)] == [5, 4, 3, 2]


@pytest.mark.parametrize(("tier", "disk_step"), [("disk", 9), ("memory", 2), ("peer", 2)])
def test_the_steps_of_a_restored_snapshot_count_as_unsaved(tmp_path, tier, disk_step):
    restore = patch.object(Checkpointer, "restore", return_value=RestoreResult(Progress(9), None, tier=tier))
    with attempt(tmp_path, committed=2), restore, patch.object(SaveClock, "resumed") as resumed:
        Trainer().train(9)
    resumed.assert_called_once_with(9, disk_step)
