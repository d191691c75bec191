"""Trains with stand-ins for torchtitan or Megatron-LM, which have only what zrun's adapters use.

The argument names the program. It continues after step 10 of 20, and prints each step and what it saves.
"""

import importlib
import sys
from pathlib import Path

TORCHTITAN = """
from types import SimpleNamespace

class TrainingEngine:
    num_completed_steps = 0
    parallelism_context = SimpleNamespace(pp_enabled=False)

    def load_checkpoint(self):
        self.num_completed_steps = 10

    def save_checkpoint(self):
        return self.num_completed_steps % 5 == 0

class MetricsProcessor:
    def log(self, step, loss, largest_loss, grad_norm):
        print("step", step)

class BaseValidator:
    def validate(self):
        pass

class Trainer:
    config = SimpleNamespace(training=SimpleNamespace(steps=20))

    def train(self):
        self.engine.load_checkpoint()
        while self.engine.num_completed_steps < 20:
            self.engine.num_completed_steps += 1
            self.metrics_processor.log(self.engine.num_completed_steps, 0.5, 0.5, 1.0)
            if self.engine.save_checkpoint():
                print("saved", self.engine.num_completed_steps)

def main():
    trainer = Trainer()
    trainer.engine = TrainingEngine()
    trainer.engine.checkpointer = SimpleNamespace(load_only=False, folder="out", save_future=None)
    trainer.metrics_processor = MetricsProcessor()
    trainer.train()
"""
MEGATRON = """
from types import SimpleNamespace

mpu = SimpleNamespace(model_parallel_is_initialized=lambda: False)

def get_args():
    return SimpleNamespace(iteration=10, train_iters=20, save="out", skip_train=False)

def maybe_finalize_async_save(blocking):
    pass

def is_empty_async_queue():
    return True

def evaluate():
    pass

def training_log(loss_dict, iteration):
    print("step", iteration)

def save_checkpoint_and_time(iteration):
    print("saved", iteration)

def checkpoint_and_decide_exit(iteration):
    if iteration % 5 == 0:
        save_checkpoint_and_time(iteration)
    return iteration == 20

def train():
    for iteration in range(11, 99):
        training_log({"lm loss": 0.5}, iteration)
        if checkpoint_and_decide_exit(iteration):
            break

def main():
    train()
"""
PROGRAMS = {"torchtitan": ("torchtitan.trainer", TORCHTITAN), "megatron": ("megatron.training.training", MEGATRON)}

name, source = PROGRAMS[sys.argv[1]]
file = Path("stand-ins", *name.split(".")).with_suffix(".py")
file.parent.mkdir(parents=True)
file.write_text(source)
(file.parent / "__init__.py").touch()
sys.path.insert(0, "stand-ins")
importlib.import_module(name).main()
