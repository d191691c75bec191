"""Makes one pass over 3,200 samples in an order that cannot be repeated, and meets a fault just after the middle.

The model has one weight for each sample, which is zero until that sample is trained on. So final.pt shows what the
finished model has seen, whichever steps were lost or repeated.
"""

import argparse
import os
import signal
import time
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, Sampler, get_worker_info

parser = argparse.ArgumentParser()
parser.add_argument("loop", choices=["trainer", "lightning", "plain"])
parser.add_argument("data", choices=["buffer", "shards", "resampled", "own-stream", "sampler"])
parser.add_argument("--workers", type=int, default=0)
parser.add_argument("--writes", choices=["nothing", "checkpoint", "weights", "safetensors"], default="checkpoint")
parser.add_argument("--finds-newest", action="store_true", help="look for a checkpoint at each start")
parser.add_argument("--resume")
args = parser.parse_args()

RANK = int(os.environ["RANK"])
RANKS = int(os.environ["WORLD_SIZE"])
SAMPLES = 3200
STEPS = 400
SAVE_STEPS = 100
FAULT_STEP = 210
BATCH = SAMPLES // STEPS // RANKS
OUT = Path("out")
pace = {"step_s": 0.005}


def meet_fault(step):
    time.sleep(pace["step_s"])
    mark = Path("../fault")
    if step != FAULT_STEP or RANK != RANKS - 1 or mark.exists():
        return
    mark.touch()
    if os.environ["FAULT"] == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    os.kill(int(Path("../launcher").read_text()), signal.SIGTERM)
    pace["step_s"] = 1.0  # the training must not finish within the grace period


class Tally(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(SAMPLES))

    def forward(self, number):
        return {"loss": (self.weight[number] - 1).square().mean()}


class OwnStream(IterableDataset):
    """Reads blocks in their order, and shuffles each without a seed."""

    def __iter__(self):
        blocks = np.arange(SAMPLES).reshape(-1, 100)
        if args.loop != "trainer":  # there, rank 0 reads for all
            blocks = blocks[RANK::RANKS]
        if worker := get_worker_info():
            blocks = blocks[worker.id :: worker.num_workers]
        for block in blocks:
            yield from ({"number": int(number)} for number in np.random.default_rng().permutation(block))


class UnseededSampler(Sampler):
    def __len__(self):
        return SAMPLES

    def __iter__(self):
        return iter(np.random.default_rng().permutation(SAMPLES).tolist())


def decode(sample):
    return {"number": int(sample["cls"])}


def make_dataset():
    if args.data == "sampler":
        return [{"number": number} for number in range(SAMPLES)]
    if args.data == "own-stream":
        return OwnStream()

    import webdataset

    shards = webdataset.WebDataset(
        sorted(map(str, Path("../../shards").iterdir())),
        resampled=args.data == "resampled",
        shardshuffle=1000 if args.data == "shards" else False,
        nodesplitter=webdataset.split_by_node,
    )
    return shards.shuffle(100).map(decode)


def make_loader():
    if args.data == "shards":
        import webdataset

        return webdataset.WebLoader(make_dataset(), BATCH, num_workers=args.workers)
    sampler = UnseededSampler() if args.data == "sampler" else None
    return DataLoader(make_dataset(), BATCH, sampler=sampler, num_workers=args.workers)


def with_trainer(tally):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Fault(TrainerCallback):
        def on_step_begin(self, _args, state, _control, **_):
            meet_fault(state.global_step + 1)

    class Sampling(Trainer):
        def _get_train_sampler(self, *_):
            return UnseededSampler()

    arguments = TrainingArguments(
        str(OUT),
        max_steps=STEPS,
        save_steps=SAVE_STEPS,
        save_only_model=args.writes == "safetensors",
        per_device_train_batch_size=BATCH,
        dataloader_num_workers=args.workers,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    trainer = Sampling(tally, arguments, train_dataset=make_dataset(), callbacks=[Fault()])
    trainer.train(resume_from_checkpoint=args.finds_newest and any(OUT.glob("checkpoint-*")))


def with_lightning(tally):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.tally = tally

        def training_step(self, batch):
            meet_fault(self.global_step + 1)
            return self.tally(batch["number"])

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    saves = lightning.pytorch.callbacks.ModelCheckpoint(OUT, every_n_train_steps=SAVE_STEPS, save_last=True)
    trainer = lightning.Trainer(
        accelerator="cpu", devices=RANKS, max_steps=STEPS, callbacks=[saves], logger=False, enable_progress_bar=False
    )
    trainer.fit(Module(), make_loader(), ckpt_path="last" if args.finds_newest else None)


def save(tally, optimizer, step):
    OUT.mkdir(exist_ok=True)
    if args.writes == "checkpoint":
        torch.save({"model": tally.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, OUT / "last.pt")
    elif args.writes == "weights":
        torch.save(tally.state_dict(), OUT / f"model-{step}.pt")
    elif args.writes == "safetensors":
        from safetensors.torch import save_file

        save_file(tally.state_dict(), OUT / f"model-{step}.safetensors")


def with_plain_loop(tally):
    """Its resume restores the step, but begins the data again."""
    optimizer = torch.optim.AdamW(tally.parameters())
    step = 0
    if path := next(OUT.glob("last.pt"), None) if args.finds_newest else args.resume:
        checkpoint = torch.load(path)
        tally.load_state_dict(checkpoint["model"])
        optimizer.load_state_dict(checkpoint["optimizer"])
        step = checkpoint["step"]

    loader = make_loader()
    for batch in loader:
        step += 1
        meet_fault(step)
        tally(batch["number"])["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % SAVE_STEPS == 0:
            save(tally, optimizer, step)
        if step == STEPS:
            break


if __name__ == "__main__":
    model = Tally()
    {"trainer": with_trainer, "lightning": with_lightning, "plain": with_plain_loop}[args.loop](model)
    if RANK == 0:
        torch.save(model.state_dict(), "final.pt")
