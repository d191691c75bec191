"""Trains each case twice: once undisturbed, and once with an interruption that the second attempt resumes.

All cases share one restart, because importing the frameworks takes most of the time. Each case that is interrupted
is abandoned by an exception, and a rank is killed at the end of the first attempt. Results go to `results.ATTEMPT.RANK`.
"""

import contextlib
import json
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

ATTEMPT, RANK = int(os.environ["ZRUN_ATTEMPT"]), int(os.environ["RANK"])
DATA = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
STEPS = []


class InterruptionError(Exception):
    pass


class Net(nn.Module):
    """With `drifts`, a non-persistent buffer changes in each step. One module enters evaluation mode at step 3."""

    def __init__(self, width, stop, *, drifts=False):
        super().__init__()
        torch.manual_seed(0)
        self.backbone, self.head = nn.Linear(4, width), nn.Linear(width, 1)
        self.register_buffer("scale", torch.ones(()), persistent=False)
        self.spare = nn.Dropout()
        self.stop, self.drifts = stop, drifts

    def begin(self, step):
        if step == self.stop:
            raise InterruptionError
        STEPS.append(step)
        if step == 3:
            self.spare.eval()
        if self.drifts:
            self.scale *= 0.9

    def forward(self, x):
        return {"loss": (self.head(self.backbone(x).tanh()) - self.scale - int(self.spare.training)).square().mean()}


def transformers(net, out, *, exact):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from zrun.integrations.hf import ZrunCallback

    class Begin(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            net.begin(state.global_step + 1)

    args = TrainingArguments(
        out,
        use_cpu=True,
        max_steps=14,
        save_steps=5,
        save_total_limit=1,
        per_device_train_batch_size=4,
        learning_rate=0.01,
        report_to="none",
        disable_tqdm=True,
    )
    callbacks = [Begin(), ZrunCallback()] if exact else [Begin()]
    Trainer(net, args, train_dataset=[{"x": x} for x in DATA], callbacks=callbacks).train()


def lightning(net, out, *, exact):
    import lightning.pytorch as pl

    from zrun.integrations.lightning import ZrunCallback

    class Task(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.backbone = net, net.backbone

        def training_step(self, batch, _):
            net.begin(self.global_step + 1)
            return net(batch)

        def validation_step(self, *_):
            pass

        def on_save_checkpoint(self, checkpoint):
            if not exact:
                checkpoint["not allowed by weights_only"] = Path(out)

        def configure_optimizers(self):
            return torch.optim.Adam([p for p in self.parameters() if p.requires_grad], lr=0.01)

    callbacks = [pl.callbacks.ModelCheckpoint(out, save_on_train_epoch_end=False)]
    if exact:
        saver = pl.callbacks.ModelCheckpoint(out, every_n_train_steps=5)
        callbacks = [pl.callbacks.BackboneFinetuning(1), saver, ZrunCallback()]
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        max_epochs=4,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=callbacks,
    )
    loader = torch.utils.data.DataLoader(DATA, batch_size=4)
    trainer.fit(Task(), loader, loader)


def accelerate(net, out, *, exact):
    from accelerate import Accelerator

    from zrun.integrations.accelerate import Resumable

    accelerator = Accelerator(cpu=True)
    parts = net, torch.optim.Adam(net.parameters(), lr=0.01), torch.utils.data.DataLoader(DATA, batch_size=4)
    model, optimizer, loader = accelerator.prepare(*parts)
    run = Resumable(accelerator, out, every=5)
    for batch in run.batches(loader, total=14):
        net.begin(run.step + 1)
        accelerator.backward(model(batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()


def result(framework, net, out, *, exact):
    STEPS.clear()
    with contextlib.suppress(InterruptionError):
        framework(net, out, exact=exact)
    return {"steps": list(STEPS), "weights": [p.tolist() for p in net.parameters()]}


def main():
    # On several CPU ranks, transformers 4 loads the optimizer to "cpu:0", which torch.load does not know.
    torch.serialization.register_package(99, lambda _: None, lambda storage, to: storage if to == "cpu:0" else None)
    results = {}
    for width, case in enumerate(sys.argv[1:], start=2):
        name, _, mode = case.partition("-")
        framework, exact, drifts = globals()[name], mode == "exact", mode in {"exact", "drifts", "last"}
        net = Net(width, None, drifts=drifts)
        results[f"{case} undisturbed"] = result(framework, net, f"undisturbed/{case}", exact=exact)
        net = Net(width, 12 if ATTEMPT == 1 else None, drifts=drifts)
        out = f"out/{case}" if name == "accelerate" else f"out/{case}/dated-{ATTEMPT}"
        results[case] = result(framework, net, out, exact=exact)
    if ATTEMPT == 2:
        from zrun.watch.steps.framework import FrameworkSteps

        FrameworkSteps.on_step_begin = lambda *_: 1 / 0
        for framework in (transformers, lightning, accelerate):
            name = f"{framework.__name__} with a broken hook"
            results[name] = result(framework, Net(1, None), name, exact=False)
    Path(f"results.{ATTEMPT}.{RANK}").write_text(json.dumps(results))
    dist.barrier()
    if (ATTEMPT, RANK) == (1, 1):
        os.kill(os.getpid(), signal.SIGKILL)
    dist.barrier()


if __name__ == "__main__":
    main()
