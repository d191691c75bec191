"""The training script of lora_recovery.py: LoRA on a pretrained model, under Trainer. It knows nothing of zrun.

It saves every `--save-steps`, and resumes from its newest checkpoint. Every rank appends {mark, step, t, pid, rank} to
marks.jsonl at its first line (`script`), after its imports (`imported`), once the Trainer is built (`built`), and
before and after each step (`begin`, `step`).
"""

import argparse
import json
import os
import time
from pathlib import Path


def mark(name: str, step: int = 0) -> None:
    line = {"mark": name, "step": step, "t": time.time(), "pid": os.getpid(), "rank": int(os.environ["RANK"])}
    with Path("marks.jsonl").open("a") as file:
        file.write(json.dumps(line) + "\n")


mark("script")

# ruff: noqa: E402 - the imports are timed
from pydoc_data.topics import topics

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainerCallback, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint


class Marks(TrainerCallback):
    def on_step_begin(self, _args, state, _control, **_) -> None:
        mark("begin", state.global_step + 1)

    def on_step_end(self, _args, state, _control, **_) -> None:
        mark("step", state.global_step)


def main() -> None:
    mark("imported")
    parser = argparse.ArgumentParser()
    parser.add_argument("--model", required=True)
    for name in ("steps", "save-steps", "tokens"):
        parser.add_argument(f"--{name}", type=int, required=True)
    options = parser.parse_args()

    set_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    rows = tokenizer([*topics.values()], max_length=options.tokens, truncation=True, return_overflowing_tokens=True)
    whole = torch.tensor([row for row in rows["input_ids"] if len(row) == options.tokens])
    data = [{"input_ids": row, "labels": row} for row in whole]
    adapters = LoraConfig(task_type="CAUSAL_LM", r=8, lora_dropout=0.05, fan_in_fan_out=True)
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(options.model), adapters)
    arguments = TrainingArguments(
        "trained",
        max_steps=options.steps,
        per_device_train_batch_size=1,
        learning_rate=2e-4,
        save_steps=options.save_steps,
        logging_steps=50,
        use_cpu=True,
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
        report_to="none",
    )
    trainer = Trainer(model=model, args=arguments, train_dataset=data, callbacks=[Marks()])
    mark("built")
    newest = get_last_checkpoint(arguments.output_dir) if Path(arguments.output_dir).is_dir() else None
    trainer.train(resume_from_checkpoint=newest)
    trainer.save_model()
    if torch.distributed.is_initialized():
        torch.distributed.barrier()  # no rank ends before the adapters are written
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
