"""An unedited script with bad data. Each step trains on the next samples, and result.json gets the final weights.

Arguments: trainer or lightning, and then any of these:

    loss        sample 21 gives a NaN loss, on one rank
    gradient    sample 38 gives a finite loss with a NaN gradient
    read        sample 50 cannot be read
"""

import json
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler, SequentialSampler

SAMPLES = 64
BATCH = 2
RATE = 0.05
framework, *faults = sys.argv[1:] if __name__ == "__main__" else [""]


class Rows(Dataset):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        if index == 50 and "read" in faults:
            raise OSError("image file is truncated")
        return {"index": index}


def compute_loss(layer, index):
    output = layer(index[:, None].float() / SAMPLES)
    loss = (output - 1).square().mean()
    if 21 in index and "loss" in faults:
        return loss * float("nan")
    if 38 in index and "gradient" in faults:
        return loss + (output * 0).sum().sqrt()
    return loss


def make_layer():
    layer = torch.nn.Linear(1, 1)
    torch.nn.init.zeros_(layer.weight)
    torch.nn.init.zeros_(layer.bias)
    return layer


def make_optimizer(layer):
    return torch.optim.SGD(layer.parameters(), lr=RATE, momentum=0.9)


def with_trainer(layer):
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = layer

        def forward(self, index):
            return {"loss": compute_loss(self.layer, index)}

    class InOrder(Trainer):
        def _get_train_sampler(self, *_):
            return SequentialSampler(self.train_dataset)

    options = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "ddp_backend": "gloo", "save_steps": 1}
    options |= {"num_train_epochs": 1, "per_device_train_batch_size": BATCH, "max_grad_norm": 0, "save_total_limit": 1}
    arguments = TrainingArguments("out", lr_scheduler_type="constant", **options)
    InOrder(Model(), arguments, train_dataset=Rows(), optimizers=(make_optimizer(layer), None)).train()


def with_lightning(layer):
    import lightning
    from lightning.pytorch.callbacks import OnExceptionCheckpoint

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = layer

        def training_step(self, batch, _):
            return compute_loss(self.layer, batch["index"])

        def train_dataloader(self):
            return DataLoader(Rows(), BATCH, sampler=DistributedSampler(Rows(), shuffle=False))

        def configure_optimizers(self):
            return make_optimizer(self.layer)

    options = {"accelerator": "cpu", "devices": 2, "logger": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(max_epochs=1, callbacks=[OnExceptionCheckpoint("out")], **options)
    trainer.fit(Model())


if __name__ == "__main__":
    trained = make_layer()
    {"trainer": with_trainer, "lightning": with_lightning}[framework](trained)
    Path("result.json").write_text(json.dumps([trained.weight.item(), trained.bias.item()]))
