"""Ignite's engines and its `Checkpoint` handler. As in Ignite's examples, `fire` parses the options."""

import gc

import fire
import ignite.distributed as idist
import torch
from ignite.engine import Events, create_supervised_evaluator, create_supervised_trainer
from ignite.handlers import Checkpoint, DiskSaver, global_step_from_engine
from ignite.metrics import Loss
from torch import nn
from torch.utils.data import TensorDataset


def make_rows(count):
    points = torch.randn(count, 4)
    return TensorDataset(points, points.sum(dim=1, keepdim=True))


def train_on_rank(_local_rank, resume_from):
    torch.manual_seed(0)
    loader = idist.auto_dataloader(make_rows(160), batch_size=8, shuffle=True)
    held_out = idist.auto_dataloader(make_rows(16), batch_size=8)
    model = idist.auto_model(nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Dropout(0.1), nn.Linear(8, 1)))
    optimizer = idist.auto_optim(torch.optim.AdamW(model.parameters(), lr=0.01))
    trainer = create_supervised_trainer(model, optimizer, nn.MSELoss())
    evaluator = create_supervised_evaluator(model, {"loss": Loss(nn.MSELoss())})
    trainer.add_event_handler(Events.EPOCH_STARTED, lambda: loader.sampler.set_epoch(trainer.state.epoch))
    trainer.add_event_handler(Events.EPOCH_COMPLETED, lambda: print(evaluator.run(held_out).metrics))

    state = {"trainer": trainer, "model": model, "optimizer": optimizer}
    step = global_step_from_engine(trainer, Events.ITERATION_COMPLETED)
    save = Checkpoint(state, DiskSaver("output", require_empty=False), n_saved=2, global_step_transform=step)
    trainer.add_event_handler(Events.ITERATION_COMPLETED(every=10), save)
    if resume_from:
        Checkpoint.load_objects(state, resume_from)
    trainer.run(loader, max_epochs=3)


def main(resume_from=None):
    with idist.Parallel(backend="gloo") as parallel:
        parallel.run(train_on_rank, resume_from)
    # The engine's reference cycles keep the process group alive, whose threads may abort a Python that is exiting.
    gc.collect()


fire.Fire(main)
