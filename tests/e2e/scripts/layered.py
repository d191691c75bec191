"""`layered.py trainer|lightning|loop [kill]`: saves every 5 steps, and prints the steps that it runs and its weights."""

import os
import sys
import time

import torch

KILLED_IN = 14
STEPS = 20


def step_begins(step):
    sys.stdout.write(f"step {step}\n")  # at once, so that no message of zrun splits the line
    time.sleep(0.05)
    if "kill" in sys.argv and step == KILLED_IN and os.environ["ZRUN_ATTEMPT"] == "1":
        os.kill(os.getpid(), 9)


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": (super().forward(x) - 1).square().mean()}


def with_trainer(model, rows):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Steps(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            step_begins(state.global_step + 1)

    arguments = TrainingArguments("out", max_steps=STEPS, save_steps=5, use_cpu=True, report_to=[], disable_tqdm=True)
    Trainer(model, arguments, train_dataset=[{"x": x} for x in rows], callbacks=[Steps()]).train()


def with_lightning(model, rows):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, x):
            step_begins(self.global_step + 1)
            return self.model(x)["loss"]

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    saving = lightning.pytorch.callbacks.ModelCheckpoint("out", every_n_train_steps=5)
    trainer = lightning.Trainer(max_steps=STEPS, callbacks=[saving], logger=False, enable_progress_bar=False)
    trainer.fit(Module(), torch.utils.data.DataLoader(rows, batch_size=8))


def with_loop(model, rows):
    optimizer = torch.optim.Adam(model.parameters())
    loader = torch.utils.data.DataLoader(rows.repeat(4, 1), batch_size=8, num_workers=1)
    for step, x in enumerate(loader, 1):
        step_begins(step)
        optimizer.zero_grad()
        model(x)["loss"].backward()
        optimizer.step()
    torch.save(model.state_dict(), "model.pt")


if __name__ == "__main__":
    torch.manual_seed(0)
    model = Model(8, 1)
    globals()[f"with_{sys.argv[1]}"](model, torch.randn(40, 8))
    sys.stdout.write(f"weights {model.weight.tolist()}\n")
