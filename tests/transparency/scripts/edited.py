"""Fits y = SLOPE * x, with its settings as constants. In step 15 it waits for the test's edit, and is then killed.

It saves every ten steps, and ends with OUT/model.pt. Run with NO_FAULT, it is the next experiment.
"""

import argparse
import os
import signal
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, Dataset

OUT = "out-a"
SLOPE = 1.0
RATE = 0.05

parser = argparse.ArgumentParser()
parser.add_argument("loop", choices=["plain", "accelerate", "session", "trainer", "lightning"])
parser.add_argument("--augment", action="store_true", help="in the loader's workers, without a seed")
parser.add_argument("--noise", action="store_true", help="from a generator of the script's, which it does not save")
parser.add_argument("--carry", action="store_true", help="a state from step to step, which the script does not save")
parser.add_argument("--dated", action="store_true")
parser.add_argument("--random-folder", action="store_true")
parser.add_argument("--broken-evaluation", action="store_true", help="the fault, in the place of the kill")
parser.add_argument("--resume")
args = parser.parse_args()

STEPS = 40
SAVE_STEPS = 10
BATCH = 4
out = Path(OUT, time.strftime("%Y%m%d-%H%M%S") if args.dated else "")
if args.random_folder:
    out /= os.urandom(8).hex()
out.mkdir(parents=True, exist_ok=True)
(out / "settings.txt").write_text(f"{SLOPE} {RATE}")


def evaluate():
    return {"error": 0.0}["eror"]


def meet_fault(step):
    for number, fault_step in enumerate(map(int, os.environ.get("FAULT_STEPS", "15").split())):
        mark = Path(f"../waiting-{number}")
        if step == fault_step and not mark.exists() and "NO_FAULT" not in os.environ:
            mark.touch()
            while not Path(f"../go-{number}").exists():
                time.sleep(0.05)
            if not args.broken_evaluation:
                os.kill(os.getpid(), signal.SIGKILL)
    if step == 15 and args.broken_evaluation:
        evaluate()


class Points(Dataset):
    def __len__(self):
        return STEPS * BATCH

    def __getitem__(self, index):
        x = torch.tensor([1.0 + index % 7 / 7])
        return {"x": x * (1 + 3 * os.urandom(1)[0] / 255) if args.augment else x}


class Line(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def forward(self, x):
        return {"loss": (self.weight * x - SLOPE * x).square().mean()}


def with_own_loop(model):
    """It resumes by skipping the trained batches."""
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE / 20, momentum=0.5)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)
    loader = DataLoader(Points(), BATCH, num_workers=2 if args.augment else 0)
    noise = torch.Generator().manual_seed(1)
    carried = 0.0
    done = 0
    if args.resume:
        checkpoint = torch.load(args.resume)
        model.load_state_dict(checkpoint["model"])
        optimizer.load_state_dict(checkpoint["optimizer"])
        scheduler.load_state_dict(checkpoint["scheduler"])
        done = checkpoint["step"]
    if args.loop == "accelerate":
        from accelerate import Accelerator

        accelerator = Accelerator(cpu=True)
        batches = accelerator.skip_first_batches(accelerator.prepare(loader), done)
    else:
        batches = iter(loader)
        for _ in range(done):
            next(batches)

    for step, batch in enumerate(batches, done + 1):
        meet_fault(step)
        scale = 1 + 9 * torch.rand(1, generator=noise) if args.noise else 1
        (model(batch["x"])["loss"] * scale + carried).sum().backward()
        carried += args.carry
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        if step % SAVE_STEPS == 0:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
            torch.save(state | {"scheduler": scheduler.state_dict()}, out / "last.tmp")
            (out / "last.tmp").replace(out / "last.pt")


def with_session(model):
    from zrun.worker import Session

    optimizer = torch.optim.SGD(model.parameters(), lr=RATE / 20, momentum=0.5)
    with Session(model=model, optimizer=optimizer, data=DataLoader(Points(), BATCH)) as run:
        for batch in run.steps(STEPS):
            meet_fault(run.step)
            model(batch["x"])["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()


def with_trainer(model):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Fault(TrainerCallback):
        def on_step_begin(self, _args, state, _control, **_):
            meet_fault(state.global_step + 1)

    arguments = TrainingArguments(
        str(out),
        max_steps=STEPS,
        save_steps=SAVE_STEPS,
        learning_rate=RATE,
        per_device_train_batch_size=BATCH,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    Trainer(model, arguments, train_dataset=Points(), callbacks=[Fault()]).train(resume_from_checkpoint=args.resume)


def with_lightning(model):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.line = model

        def training_step(self, batch):
            meet_fault(self.global_step + 1)
            return self.line(batch["x"])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=RATE / 20, momentum=0.5)

    saves = lightning.pytorch.callbacks.ModelCheckpoint(out, "last", every_n_train_steps=SAVE_STEPS)
    trainer = lightning.Trainer(
        accelerator="cpu", devices=1, max_steps=STEPS, callbacks=[saves], logger=False, enable_progress_bar=False
    )
    trainer.fit(Module(), DataLoader(Points(), BATCH), ckpt_path=args.resume)


if __name__ == "__main__":
    line = Line()
    torch.save(line.state_dict(), "initial-model.pt")  # each start writes it again
    loops = {"session": with_session, "trainer": with_trainer, "lightning": with_lightning}
    loops.get(args.loop, with_own_loop)(line)
    torch.save(line.state_dict(), Path(OUT, "model.pt"))
