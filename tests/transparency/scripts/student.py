"""One member of a sweep: a tiny Trainer run, which zrun saves at a preemption.

As a program, it takes its value from the variable that `--variable` names, from the JSON file `--config`, or from the
text file `--stem`. The value changes the loss alone, and all members share an output folder. So nothing that Trainer
knows tells them apart.
"""

import probe

# isort: split
import json
import os
import sys
import time
from pathlib import Path

import torch
from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

DATA = torch.randn(96, 8, generator=torch.Generator().manual_seed(0))


class Student(torch.nn.Sequential):
    def __init__(self, temperature):
        super().__init__(torch.nn.Linear(8, 8), torch.nn.Dropout(), torch.nn.Linear(8, 8))
        self.loss = lambda logits, x: torch.nn.functional.cross_entropy(logits, (x / temperature).softmax(-1))

    def forward(self, x):
        return {"loss": self.loss(super().forward(x), x)}


class Lingering(TrainerCallback):
    """Notes which processes begin and end the training. zrun stops one between steps, so a held one goes on slowly."""

    def __init__(self, name):
        self.name = name

    def on_step_end(self, _args, state, _control, **_):
        if state.global_step in (1, state.max_steps):
            which = "began" if state.global_step == 1 else "ended"
            (probe.ROOT / f"{which}-{self.name}").write_text(str(os.getpid()))
        if state.global_step >= 10 and probe.is_held(self.name):
            time.sleep(0.3)


def train(value, *, temperature, data=DATA, output="out"):
    torch.manual_seed(0)
    model = Student(temperature)
    quiet = {"disable_tqdm": True, "ddp_find_unused_parameters": False}
    arguments = TrainingArguments(output, max_steps=200, save_strategy="no", use_cpu=True, **quiet)
    trainer = Trainer(model, arguments, train_dataset=[{"x": x} for x in data], callbacks=[Lingering(value)])
    trainer.remove_callback(PrinterCallback)  # it prints times
    probe.record(f"member-{value}")
    trainer.train()
    torch.save(model.state_dict(), f"model-{value}.pt")
    print(f"trained member {value}", flush=True)


if __name__ == "__main__":
    option, source = sys.argv[1:]
    if option == "--variable":
        value = int(os.environ[source])
    elif option == "--stem":
        value = int(Path(f"{source}.txt").read_text())
    else:
        value = json.loads(Path(source).read_text())["value"]
    train(value, temperature=value)
