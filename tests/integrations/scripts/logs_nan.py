"""`trainer` or `lightning`: an unedited script whose loss is NaN from step 13 on. It logs every 5 steps.

It saves every 4 steps, and keeps one checkpoint. A second run in the same directory does not diverge. It writes
what the framework itself has logged to logged.json, as [step, name, value].
"""

import json
import sys
from pathlib import Path

import torch

torch.manual_seed(0)
data = [{"x": torch.rand(4)} for _ in range(64)]


def compute_loss(layer, x, step):
    return layer(x).square().mean() * (float("nan") if step == 13 and not Path("logged.json").exists() else 1.0)


def with_trainer():
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)

        def forward(self, x):
            return {"loss": compute_loss(self.layer, x, trainer.state.global_step + 1)}

    args = TrainingArguments(
        "out", use_cpu=True, max_steps=20, logging_steps=5, save_steps=4, save_total_limit=1, report_to="none"
    )
    trainer = Trainer(model=Model(), args=args, train_dataset=data)
    trainer.train()
    return [
        [log["step"], name, value] for log in trainer.state.log_history for name, value in log.items() if name != "step"
    ]


def with_lightning():
    import lightning

    logged = []

    class Logger(lightning.pytorch.loggers.Logger):
        name, version = "list", 0

        def log_hyperparams(self, *_): ...

        def log_metrics(self, metrics, step):  # Lightning counts from 0
            logged.extend([step + 1, name, value] for name, value in metrics.items() if name != "epoch")

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)

        def training_step(self, batch, _):
            loss = compute_loss(self.layer, batch["x"], self.global_step + 1)
            self.log("train/loss", loss)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.01)

    trainer = lightning.Trainer(
        accelerator="cpu",
        max_steps=20,
        log_every_n_steps=5,
        logger=Logger(),
        callbacks=[lightning.pytorch.callbacks.ModelCheckpoint(every_n_train_steps=4)],
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(data, 8))
    return logged


Path("logged.json").write_text(json.dumps(with_trainer() if sys.argv[1] == "trainer" else with_lightning()))
