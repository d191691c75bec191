"""A real Lightning fit resumes from its own checkpoint, whatever objects its hyperparameters are."""

import pickle
from fractions import Fraction

import pytest
import torch
from tests.support.restart.attempts import attempt
from tests.worker.hooked import install

from zrun.core.ipc.heartbeat import create_heartbeat
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.watch.rank import context

__all__ = ["attempt", "install"]
pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore")]


class InterruptionError(Exception):
    pass


@pytest.fixture
def fit(attempt, install, monkeypatch, tmp_path):
    """`fit(number)` returns the steps that this attempt has trained. The first fails in step 4."""
    import lightning.pytorch as pl

    class Task(pl.LightningModule):
        def __init__(self, share):
            super().__init__()
            self.save_hyperparameters()
            self.line, self.steps = torch.nn.Linear(1, 1), []

        def training_step(self, batch, _):
            if self.global_step == 3 and context.current_rank().attempt == 1:
                raise InterruptionError
            self.steps.append(self.global_step + 1)
            return self.line(batch).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    def fit(number, **options):
        rank = attempt(number, disable_hooks=("lightning-engine",)).rank
        create_heartbeat(block := tmp_path / f"heartbeat-{number}", 0, number, 0.0)
        rank.heartbeat = HeartbeatWriter(block)
        monkeypatch.setattr(context, "_here", [rank])
        install(rank, "lightning-resume")
        task = Task(share=Fraction(1, 3))  # `weights_only` refuses this class
        trainer = pl.Trainer(accelerator="cpu", max_epochs=3, logger=False, enable_progress_bar=False)
        trainer.fit(task, torch.utils.data.DataLoader(torch.ones(2, 1)), **options)
        return task.steps

    with pytest.raises(InterruptionError):
        fit(1)
    return fit


def test_the_jobs_own_checkpoint_may_hold_any_object(fit):
    assert fit(2) == [3, 4, 5, 6]


def test_a_script_that_asks_for_weights_only_gets_it(fit):
    with pytest.raises(pickle.UnpicklingError, match="Fraction"):
        fit(2, weights_only=True)
