"""A tiny training on two ranks, with dropout, a loader worker, an evaluation and a save. It records its final weights."""

import hashlib
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

LOOP = sys.argv[1]
RANK = int(os.environ["RANK"])
EPOCHS = 2
BATCH = 4
STEPS_PER_EPOCH = 4
reach = sys.modules["tests.own_errors.plant"].reach


class Model(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))

    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}


def step_begins(step):
    if step == 3:
        reach("step")
    if step == int(os.environ["DIES_IN"]):
        dist.barrier()
        os._exit(0)


def prepare_loop(model, rows):
    dist.init_process_group("gloo")
    sampler = DistributedSampler(rows)
    loader = DataLoader(rows, BATCH, sampler=sampler, num_workers=1)
    return DistributedDataParallel(model), torch.optim.Adam(model.parameters(), 0.1), loader


def update(model, optimizer, batch):
    loss = model(**batch)["loss"]
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss


def evaluate(model, rows):
    model.eval()
    with torch.no_grad():
        for batch in DataLoader(rows[:BATCH], BATCH):
            model(**batch)
    model.train()


def train_in_a_loop(model, rows):
    wrapped, optimizer, loader = prepare_loop(model, rows)
    for epoch in range(EPOCHS):
        loader.sampler.set_epoch(epoch)
        for index, batch in enumerate(loader):
            step_begins(epoch * STEPS_PER_EPOCH + index + 1)
            update(wrapped, optimizer, batch)
        evaluate(model, rows)
        if RANK == 0:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "last.tmp")
            Path("last.tmp").replace("last.pt")


def train_with_session(model, rows):
    from zrun.worker import Session

    wrapped, optimizer, loader = prepare_loop(model, rows)
    run = Session(model=wrapped, optimizer=optimizer, data=loader)
    for epoch in run.epochs(EPOCHS):
        loader.sampler.set_epoch(epoch)
        for batch in run.batches():
            step_begins(run.step)
            run.report(loss=update(wrapped, optimizer, batch))
        evaluate(model, rows)


def train_with_trainer(model, rows):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Follow(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            step_begins(state.global_step + 1)

    arguments = TrainingArguments(
        "out",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH,
        learning_rate=0.1,
        eval_strategy="epoch",
        save_strategy="epoch",
        logging_steps=2,
        dataloader_num_workers=1,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    Trainer(model, arguments, train_dataset=rows, eval_dataset=rows[: 2 * BATCH], callbacks=[Follow()]).train()


def train_with_lightning(model, rows):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            step_begins(self.global_step + 1)
            loss = self.model(**batch)["loss"]
            self.log("loss", loss)
            return loss

        def validation_step(self, batch):
            self.model(**batch)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.1)

    quiet = {"enable_progress_bar": False, "enable_model_summary": False, "logger": False}
    trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=EPOCHS, **quiet)
    trainer.fit(Module(), DataLoader(rows, BATCH, num_workers=1), DataLoader(rows[: 2 * BATCH], BATCH))


def main():
    torch.multiprocessing.set_start_method("fork")  # the workers inherit the planted defect
    reach("set-up")
    torch.manual_seed(0)
    model = Model()
    rows = [{"x": x, "labels": x[:1]} for x in torch.randn(2 * BATCH * STEPS_PER_EPOCH, 4)]
    loops = {
        "loop": train_in_a_loop,
        "session": train_with_session,
        "trainer": train_with_trainer,
        "lightning": train_with_lightning,
    }
    loops[LOOP](model, rows)
    dist.barrier()
    weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
    Path(f"weights-{RANK}").write_text(hashlib.sha256(weights.tobytes()).hexdigest())


main()
