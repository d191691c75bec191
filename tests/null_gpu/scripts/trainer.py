"""An unedited Trainer script on CUDA and NCCL, whose last rank is killed once. Its weights advance as in train.py."""

import os
import signal

import torch
from tests.null_gpu import controls
from tests.null_gpu.scripts.weights import advance, expected
from transformers import Trainer, TrainerCallback, TrainingArguments

STEPS, KILLED_AT = 20, 15
controls.compute_on_host("take")  # with these two, zrun samples the weights to verify a resume
controls.compute_on_host("stack")


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(8, 8))

    def forward(self, features):
        return {"loss": (features @ self.weight).sum()}


class Advance(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        last_rank = args.process_index == args.world_size - 1
        if last_rank and state.global_step == KILLED_AT and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            os.kill(os.getpid(), signal.SIGKILL)

    def on_optimizer_step(self, args, state, control, **_):
        weight = model.weight.detach()
        weight.copy_(advance(weight.cpu(), state.global_step + 1))


model = Model()
arguments = TrainingArguments(
    "output", max_steps=STEPS, save_steps=10, per_device_train_batch_size=2, report_to="none", disable_tqdm=True
)
data = [{"features": torch.ones(8)}] * 256
Trainer(model=model, args=arguments, train_dataset=data, callbacks=[Advance()]).train()
assert model.weight.is_cuda
print(f"weights: {'right' if model.weight.cpu().eq(expected(STEPS)).all() else 'wrong'}")
