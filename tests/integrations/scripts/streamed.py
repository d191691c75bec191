"""Trains on a Parquet stream: streamed.py LOOP CASE..., with one training for each case.

A case joins words with dashes, such as shuffle-workers. Each rank logs the ids that it trains on. With KILL set, the
last rank is killed in the second epoch, and in a case with workers in the first one too.
"""

import json
import os
import sys
from pathlib import Path

import datasets
import pyarrow as pa
import pyarrow.parquet as pq
import torch
from torch.utils.data import DataLoader

RANK = int(os.environ["RANK"])
WORLD = int(os.environ["WORLD_SIZE"])
STEPS = 70
SAVE_STEPS = 5
datasets.config.SLEEP_TIME_ON_THREADS_SHUTDOWN = 0


class Stateless(torch.utils.data.IterableDataset):
    def __iter__(self):
        yield from ({"ids": row} for row in range(400))


class OwnCursor(torch.utils.data.Dataset):
    cursor = 0

    def __len__(self):
        return 160

    def __getitem__(self, _index):
        self.cursor += 1
        return {"ids": 1000 * RANK + self.cursor}


def load_data(case, lengths=(40, 40, 40, 40)):
    """An epoch has about 40 steps on two ranks."""
    if case == "stateless":
        return Stateless()
    if case == "cursor":
        return OwnCursor()

    files = [f"rows-{RANK}-{shard}.parquet" for shard in range(4)]
    for shard, length in enumerate(lengths):
        pq.write_table(pa.table({"ids": range(100 * shard, 100 * shard + length)}), files[shard])
    data = datasets.IterableDataset.from_parquet(files, cache_dir=f"cache-{RANK}")
    data = data.map(lambda row: {"ids": row["ids"] + 1})
    return data.shuffle(seed=0, buffer_size=16) if "shuffle" in case else data


def count_workers(case):
    return 2 if "workers" in case else 0


def make_loader(case):
    kind = DataLoader
    if "stateful" in case:
        from torchdata.stateful_dataloader import StatefulDataLoader

        kind = StatefulDataLoader
    return kind(load_data(case).shard(WORLD, RANK), 2, num_workers=count_workers(case))


def log(case, step, ids):
    with Path(f"trace.{case}.{RANK}").open("a") as file:
        print(json.dumps([step, ids.tolist()]), file=file)
    marker = Path(f"killed.{case}.{step}")
    is_due = step == 67 or (step == 28 and "workers" in case)
    if RANK == WORLD - 1 and is_due and "KILL" in os.environ and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), 9)


def loss_of(layer, ids):
    return layer(ids[:, None] / 1000).square().mean()


def with_transformers(case):
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Linear):
        def forward(self, ids):
            log(case, trainer.state.global_step + 1, ids)
            return {"loss": loss_of(super().forward, ids)}

    arguments = TrainingArguments(
        f"out-{case}",
        max_steps=STEPS,
        save_steps=SAVE_STEPS,
        per_device_train_batch_size=2,
        dataloader_num_workers=count_workers(case),
        dataloader_persistent_workers="persistent" in case,
        accelerator_config={"dispatch_batches": False} if "split" in case else None,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    # Where rank 0 reads for all, the odd row is padded with the epoch's first.
    data = load_data(case, (40, 40, 40, 40 if "split" in case else 41))
    trainer = Trainer(Model(1, 1), arguments, train_dataset=data)
    trainer.train()


def with_lightning(case):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch):
            log(case, self.global_step + 1, batch["ids"])
            return loss_of(self.layer, batch["ids"])

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    saves = ModelCheckpoint(f"out-{case}", every_n_train_steps=SAVE_STEPS)
    trainer = lightning.Trainer(
        max_steps=STEPS, accelerator="cpu", devices=WORLD, callbacks=[saves], logger=False, enable_progress_bar=False
    )
    trainer.fit(Model(), make_loader(case))


torch.multiprocessing.set_start_method("fork")  # the stream's lambda cannot be pickled
for name in sys.argv[2:]:
    torch.manual_seed(0)
    {"transformers": with_transformers, "lightning": with_lightning}[sys.argv[1]](name)
