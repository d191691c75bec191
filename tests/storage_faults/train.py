"""A tiny training under Trainer or Session, which follows the Plan in its argument and records each step's weights."""

import atexit
import hashlib
import json
import os
import sys
from pathlib import Path

import torch

LOOP = sys.argv[1]
PLAN = json.loads(sys.argv[2])
RECORD = Path(os.environ["RECORD"])
OUTPUT = Path(os.environ["OUTPUT"])
STEPS = 20
atexit.register(os._exit, 0)  # the teardown would take longer than the training


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


def record(**fields):
    with RECORD.open("a") as file:
        print(json.dumps(fields), file=file)


def step_begins(step, checkpoints):
    """Wait for zrun's save, so that the operations come in the same order in every run."""
    if checkpoints is not None:
        checkpoints.abandon()
    if step == PLAN["dies_in"]:
        os._exit(0)
    if step == PLAN["raises_in"]:
        raise ValueError("the step does not work")


def step_ends(step, model):
    record(step=step, weights=hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest())


def train_with_trainer(model, rows):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from zrun.state.resume.state_sequence import StateSequence
    from zrun.watch.rank.context import current_rank

    class Follow(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            rank = current_rank()
            step_begins(state.global_step + 1, rank.part(StateSequence).saver.checkpoints if rank.heartbeat else None)

        def on_step_end(self, args, state, control, **_):
            step_ends(state.global_step, model)
            control.should_save = state.global_step == PLAN["saves_after"]

        def on_save(self, args, state, control, **_):
            if state.global_step == PLAN["saves_after"]:
                record(saved=state.global_step)

    if PLAN["refuses_output"]:
        OUTPUT.mkdir()
    arguments = TrainingArguments(
        str(OUTPUT),
        max_steps=STEPS,
        learning_rate=0.1,
        save_only_model=PLAN["only_model"],
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    Trainer(model, arguments, train_dataset=[{"x": row} for row in rows], callbacks=[Follow()]).train()


def train_with_session(model, rows):
    from zrun.worker import Session

    if os.environ["WORLD_SIZE"] != "1":
        torch.distributed.init_process_group("gloo")
    optimizer = torch.optim.Adam(model.parameters(), 0.1)
    with Session(model=model, optimizer=optimizer) as run:
        for _ in run.steps(STEPS):
            step = run.step
            step_begins(step, run._loop.saver.checkpoints)
            model(rows[step] + int(os.environ["RANK"]))["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
            step_ends(step, model)


torch.manual_seed(0)
{"trainer": train_with_trainer, "session": train_with_session}[LOOP](Model(4, 1, bias=False), torch.randn(256, 4))
