"""A Trainer job with LoRA inside its model, which reads a stream through loader workers.

While it is broken, its set-up clears the output folder, a step raises, the disk is full once, and a callback has a bug.
"""

import errno
import json
import os
import shutil
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

BAD_STEP = 11
DISK_FULL_AT = 13
BUG_AT = 23

is_broken = Path(".broken").exists()


class Rows(torch.utils.data.IterableDataset):
    row = 0

    def __iter__(self):
        worker = torch.utils.data.get_worker_info().id
        while True:
            self.row += 1
            generator = torch.Generator().manual_seed(1000 * worker + self.row)
            yield {"input_ids": torch.randint(16, (6,), generator=generator)}

    def state_dict(self):
        return {"row": self.row}

    def load_state_dict(self, state):
        self.row = state["row"]


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        config = LlamaConfig(
            vocab_size=16, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=2
        )
        base = LlamaForCausalLM.from_pretrained(None, config=config, state_dict=LlamaForCausalLM(config).state_dict())
        base.name_or_path = ""
        self.net = get_peft_model(base, LoraConfig(r=2, target_modules=["v_proj"], task_type="CAUSAL_LM"))

    def forward(self, input_ids):
        if is_broken and trainer.state.global_step + 1 == BAD_STEP:
            raise ValueError("a bad batch")
        return {"loss": self.net(input_ids=input_ids, labels=input_ids).loss}


class FillsTheDiskOnce:
    has_failed = False

    def __reduce__(self):
        if not self.has_failed:
            self.has_failed = True
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return dict, ()


class Faults(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if is_broken and state.global_step + 1 == DISK_FULL_AT:
            torch.save(FillsTheDiskOnce(), "notes.bin")
        if is_broken and state.global_step + 1 == BUG_AT:
            raise ValueError("a bug")

    def on_pre_optimizer_step(self, args, state, control, **_):
        if state.global_step + 1 == BAD_STEP:  # the undisturbed run leaves out that update too
            model.zero_grad()


if is_broken:
    shutil.rmtree("out", ignore_errors=True)

torch.multiprocessing.set_start_method("fork")
torch.manual_seed(0)
model = Model()
args = TrainingArguments(
    "out",
    max_steps=25,
    per_device_train_batch_size=2,
    learning_rate=0.01,
    adam_epsilon=1e-3,  # with less, another CPU's rounding of a tiny gradient would change the weights
    save_steps=8,
    dataloader_num_workers=2,
    use_cpu=True,
    report_to="none",
    disable_tqdm=True,
)
trainer = Trainer(model, args, train_dataset=Rows(), callbacks=[Faults()])
trainer.train()
weights = torch.cat([weight.flatten() for weight in model.parameters() if weight.requires_grad])
Path("weights.json").write_text(json.dumps(weights.tolist()))
