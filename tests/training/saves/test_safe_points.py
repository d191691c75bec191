"""A loop other than Session's can drive restoring, saving and stopping."""

from unittest.mock import patch

import pytest
import torch
from tests.training.session.epoch_loops import attempt

from zrun.core.ipc.heartbeat import StopKind
from zrun.formats.checkpoint.manifest import scan
from zrun.state.capture.progress import Progress
from zrun.state.capture.train_state import TrainState
from zrun.training.saves.state_saver import SafePoints
from zrun.training.stops import StopHandler
from zrun.worker.rank.context import current_rank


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
        points = SafePoints(current_rank(), self)
        points.open(TrainState(self.model), 0, 1)
        restored = points.restore({"total_steps": total}, total, "single", 0)
        self.step = restored.step if restored else 0
        points.save_initial(restored)
        points.start_snapshots(restored)
        while self.step < total:
            self.step += 1
            points.begin_step(self.step)
            self.model[0].data += self.step
            self.steps_run.append(self.step)
            points.snapshot(last=self.step == total)
            points.save_or_stop(last=self.step == total)
        points.finish()


def test_another_loop_saves_periodically_stops_and_resumes(tmp_path):
    stop = patch.object(StopHandler, "on_step_end", lambda _, step: StopKind.STOP if step == 3 else StopKind.NONE)
    with attempt(tmp_path, save_every_steps=2, keep_last=9), stop, pytest.raises(SystemExit, match="0"):
        Trainer().train(5)
    with attempt(tmp_path, save_every_steps=2, keep_last=9):
        (resumed := Trainer()).train(5)
    assert (resumed.steps_run, resumed.model[0].item()) == ([4, 5], 15)
    assert [found.step for found in scan(tmp_path)] == [5, 4, 3, 2]
