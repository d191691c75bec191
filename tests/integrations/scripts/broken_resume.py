"""`broken_resume.py SHARDING SOURCE PART...`: every restart resumes from step 8, and loses the next of the parts.

Trainer trains a tiny Llama in fp16 on GPUs. Each attempt is killed after step 11, apart from the last.
"""

import gc
import os
import signal
import sys
import time
from pathlib import Path

import torch

if sys.argv[1] != "zero3":
    sys.modules["deepspeed"] = None  # Accelerate would spend seconds on importing it

from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

SHARDING, SOURCE, *PARTS = sys.argv[1:]
RESTART = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
LOST = PARTS[RESTART - 1] if RESTART else "nothing"
SAVED_STEP = 8
FAULT_STEP = 11
GLOBAL_BATCH = 4
ZERO3 = {
    "train_micro_batch_size_per_gpu": "auto",
    "fp16": {"enabled": True, "initial_scale_power": 8, "loss_scale_window": 3},
    "zero_optimization": {"stage": 3, "reduce_bucket_size": 10_000},
}
SHARDINGS = {
    "ddp": {},
    # On the null GPU, the fused Adam rejects the shape of ShardedGradScaler's tensors.
    "fsdp1": {"optim": "adamw_torch", "fsdp": True, "fsdp_config": {"version": 1, "use_orig_params": False}},
    "fsdp2": {"fsdp": True, "fsdp_config": {"version": 2}},
    "zero3": {"deepspeed": ZERO3},
}


def lose_part():
    if LOST == "weights":
        for parameter in trainer.model_wrapped.parameters():
            getattr(parameter, "ds_tensor", parameter).detach().fill_(0.02)
    elif LOST == "moments":
        for entry in trainer.optimizer.state.values():
            entry["exp_avg"].zero_()
            entry["exp_avg_sq"].zero_()
    elif LOST == "scheduler":
        getattr(trainer.lr_scheduler, "scheduler", trainer.lr_scheduler).last_epoch = 0
    elif LOST == "scaler" and SHARDING == "zero3":
        trainer.model_wrapped.optimizer.loss_scaler.cur_scale = 2**8
    elif LOST == "scaler":
        trainer.accelerator.scaler.load_state_dict(torch.amp.GradScaler().state_dict())
    elif LOST == "cpu-generator":
        torch.default_generator.manual_seed(0)
    elif LOST == "device-generator":
        torch.cuda.manual_seed(0)


class Faults(TrainerCallback):
    # Trainer loads the generators only after `on_train_begin`. And zrun compares its own state before and after that
    # hook, which would not show a part that its restore has missed.
    loses_in_step = SOURCE == "state" or LOST.endswith("generator")

    def on_train_begin(self, args, state, control, **_):
        if not self.loses_in_step:
            lose_part()

    def on_step_begin(self, args, state, control, **_):
        if self.loses_in_step and state.global_step == SAVED_STEP:
            lose_part()
        if (state.global_step, args.process_index) == (FAULT_STEP, 1) and len(PARTS) > RESTART:
            while SOURCE == "state" and not any(Path("runs").glob(f"*/checkpoints/step-{SAVED_STEP:06d}")):
                time.sleep(0.05)  # zrun writes it in the background
            os.kill(os.getpid(), signal.SIGKILL)


class NoisyTrainer(Trainer):
    def compute_loss(self, *args, **kwargs):
        return super().compute_loss(*args, **kwargs) * (1 + torch.rand(()).item())

    def _get_train_sampler(self, *_):
        """Without the position, the step after the resume gets the first rows again."""
        shift = SAVED_STEP * GLOBAL_BATCH if LOST == "position" else 0
        return tuple((index - shift) % len(rows) for index in range(len(rows)))


gc.freeze()  # DeepSpeed collects garbage many times per engine
arguments = TrainingArguments(
    "out",
    max_steps=12,
    save_strategy="steps" if SOURCE == "checkpoint" else "no",
    save_steps=SAVED_STEP,
    per_device_train_batch_size=GLOBAL_BATCH // 2,
    learning_rate=0.01,
    fp16=True,
    report_to=[],
    disable_tqdm=True,
    **SHARDINGS[SHARDING],
)
torch.manual_seed(0)
sizes = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(**sizes, use_cache=False))
model.model.norm = torch.nn.Sequential(model.model.norm, torch.nn.Dropout(0.1))
rows = [{"input_ids": row, "labels": row} for row in torch.randint(64, (256, 8))]
trainer = NoisyTrainer(model, arguments, train_dataset=rows, callbacks=[Faults()])
if (SHARDING, SOURCE) == ("fsdp2", "checkpoint"):
    # torch takes a step to load a sharded optimizer, and Accelerate passes it to a scaler that has no scale yet.
    trainer.accelerator.scaler.scale(torch.ones((), device="cuda"))
trainer.train()
