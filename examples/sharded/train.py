"""Trains Qwen's hybrid Gated DeltaNet architecture on streamed Parquet shards, sharded over all GPUs in bf16."""

import argparse
from functools import partial

import torch
from datasets import load_dataset
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    PreTrainedTokenizerBase,
    Trainer,
    TrainingArguments,
    set_seed,
)

# isort: split
import tiny_inputs

SHARDING = {
    "fsdp2": {"fsdp": True, "fsdp_config": {"version": 2, "transformer_layer_cls_to_wrap": "Qwen3_5DecoderLayer"}},
    "zero3": {"deepspeed": "zero3.json"},
}


def tokenize(tokenizer: PreTrainedTokenizerBase, length: int, rows: dict[str, list[str]]) -> dict[str, list[list[int]]]:
    return tokenizer(rows["text"], max_length=length, truncation=True, padding="max_length")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", help="a pretrained model, such as Qwen/Qwen3.5-9B; by default a tiny one")
    parser.add_argument("--data", help="a folder of train-*.parquet and validation-*.parquet, with a column `text`")
    parser.add_argument("--sharding", choices=SHARDING, default="fsdp2")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--save-steps", type=int, default=100, help="steps between Trainer's own checkpoints")
    parser.add_argument("--length", type=int, default=64, help="tokens per sample")
    parser.add_argument("--learning-rate", type=float, default=1e-4)
    parser.add_argument("--output", default="outputs", help="the folder for checkpoints and the trained model")
    options = parser.parse_args()

    # The arguments come before the model, so that ZeRO-3 shards the weights while they are loaded.
    arguments = TrainingArguments(
        options.output,
        max_steps=options.steps,
        learning_rate=options.learning_rate,
        warmup_steps=10,
        bf16=True,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        activation_checkpointing=True,
        dataloader_num_workers=2,
        logging_steps=5,
        eval_strategy="steps",
        eval_steps=25,
        save_steps=options.save_steps,
        save_total_limit=2,
        disable_tqdm=True,
        report_to="none",
        **SHARDING[options.sharding],
    )
    with arguments.main_process_first(local=False):
        model_name = options.model or tiny_inputs.model_folder()
        data_folder = options.data or tiny_inputs.data_folder()

    set_seed(arguments.seed)
    tokenizer = AutoTokenizer.from_pretrained(model_name)
    # Only a real model is worth the download of fused kernels.
    model = AutoModelForCausalLM.from_pretrained(model_name, dtype=torch.bfloat16, use_kernels=bool(options.model))

    shards = {split: f"{data_folder}/{split}-*.parquet" for split in ("train", "validation")}
    data = load_dataset("parquet", data_files=shards, columns=["text"], streaming=True)
    data = data.map(partial(tokenize, tokenizer, options.length), batched=True, remove_columns="text")

    trainer = Trainer(
        model=model,
        args=arguments,
        train_dataset=data["train"],
        eval_dataset=data["validation"],
        data_collator=DataCollatorForLanguageModeling(tokenizer, mlm=False),
        processing_class=tokenizer,
    )
    trainer.train()
    trainer.save_model()
    trainer.accelerator.wait_for_everyone()
    trainer.accelerator.end_training()


if __name__ == "__main__":  # loader workers that are not forked import this script
    main()
