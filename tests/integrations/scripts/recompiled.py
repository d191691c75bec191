"""Trains the named cases, each with a Trainer whose methods are edited copies, and writes the weights to `CASE.json`.

The copies are made as Unsloth and axolotl make theirs: the source is read, edited, run in a namespace that has imported
the names of `transformers.trainer`, and assigned to the class. Under zrun, each case kills itself once in step 15, which
is in the middle of the second epoch. Every step is appended to `CASE.steps`.
"""

import inspect
import json
import os
import signal
import sys
import textwrap
from pathlib import Path

import accelerate
import torch
import transformers.trainer
from transformers import Trainer, TrainerCallback, TrainingArguments

ROWS = torch.randn(40, 4, generator=torch.Generator().manual_seed(1))
STOCK = dict(vars(Trainer))
LOOP = ("_inner_training_loop", "_run_epoch", "get_resumed_dataloader")
"""In transformers 4, the first has all of it."""


class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        return {"x": ROWS[index] + 0.1 * torch.rand(4)}


class Net(torch.nn.Sequential):
    def forward(self, x):
        return {"loss": (super().forward(x) - x.sum(1, keepdim=True)).square().mean()}


class Watch(TrainerCallback):
    def __init__(self, case):
        self.case = case

    def on_step_end(self, args, state, control, **_):
        with Path(f"{self.case}.steps").open("a") as file:
            print(state.global_step, file=file)
        killed = Path(f"{self.case}.killed")
        if state.global_step == 15 and "ZRUN_ATTEMPT" in os.environ and not killed.exists():
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)


def recompile(*methods, edit=lambda source: source, **names):
    namespace = {**vars(transformers.trainer), "__name__": "fast_tool.compiler", **names}
    for name in filter(STOCK.__contains__, methods):
        source = textwrap.dedent(inspect.getsource(STOCK[name])).replace(f"def {name}", f"def _fast{name}", 1)
        exec(edit(source), namespace)
        setattr(Trainer, name, namespace[f"_fast{name}"])


def copied():
    recompile(*LOOP, "get_batch_samples", "training_step", "_maybe_log_save_evaluate", "_save_checkpoint")
    namespace = {"Trainer": Trainer, "__name__": "GeneratedTrainer"}
    exec("class Generated(Trainer):\n def train(self):\n  return super().train()", namespace)
    return namespace["Generated"]


def dispatching():
    """The replacement calls what it has replaced, and the loop imports Accelerate's function by itself."""
    recompile(*LOOP, skip_first_batches=inspect.unwrap(accelerate.skip_first_batches))
    Trainer.get_batch_samples = lambda trainer, *args: STOCK["get_batch_samples"](trainer, *args[:3])
    return Trainer


def overriding():
    class Overriding(Trainer):
        def get_batch_samples(self, batches, count, _device):
            return [next(batches) for _ in range(count)], None

    return Overriding


def skipping():
    edit = lambda source: source.replace("skip_first_batches(", "self.accelerator.skip_first_batches(")  # noqa: E731
    recompile(*LOOP, edit=edit)
    return Trainer


def prefetching():
    class Prefetching(Trainer):
        ahead = ()

        def get_batch_samples(self, batches, count, _device):
            self.ahead = self.ahead or list(batches)
            return [self.ahead.pop(0) for _ in range(count)], None

    return Prefetching


def forgetful():
    class Forgetful(Trainer):
        def _inner_training_loop(self, *args, **kwargs):
            return super()._inner_training_loop(*args, **kwargs | {"resume_from_checkpoint": None})

    return Forgetful


def unrelated():
    class Unrelated(Trainer):
        def _inner_training_loop(self, *_, **__):
            optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
            for batch in self.get_train_dataloader():
                self.model(**batch)["loss"].backward()
                optimizer.step()
                optimizer.zero_grad()

    return Unrelated


for case in (case for case in sys.argv[1:] if not Path(f"{case}.json").exists()):
    for name, method in STOCK.items():
        if inspect.isfunction(method):
            setattr(Trainer, name, method)
    torch.manual_seed(0)
    model = Net(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))
    options = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "learning_rate": 0.01}
    options |= {"max_steps": 25, "save_strategy": "no", "use_cpu": True, "report_to": [], "disable_tqdm": True}
    args = TrainingArguments(f"out/{case}", logging_steps=7, **options)
    trainer = globals()[case]()(model, args, train_dataset=Noisy(), callbacks=[Watch(case)])
    trainer.train()
    losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    Path(f"{case}.json").write_text(json.dumps([[one.tolist() for one in model.parameters()], losses]))
