"""Trains the last norm of a pretrained Llama. Its frozen embeddings get random rows, which differ in every attempt."""

import os
from pathlib import Path

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

import recorder  # noqa: F401  # isort: skip

base = Path(f"base-{os.environ['RANK']}")
if not base.exists():
    set_seed(int(Path("base-seed").read_text()) if Path("base-seed").exists() else 0)
    sizes = {"hidden_size": 128, "intermediate_size": 1024, "num_attention_heads": 2, "num_hidden_layers": 2}
    LlamaForCausalLM(LlamaConfig(vocab_size=256, **sizes)).save_pretrained(base)
model = LlamaForCausalLM.from_pretrained(base)
set_seed(int(os.environ.get("ZRUN_ATTEMPT", "1")))
model.resize_token_embeddings(264, mean_resizing=False)
model.requires_grad_(False)
model.model.norm.requires_grad_(True)
set_seed(0)
Trainer(
    model=model,
    train_dataset=[{"input_ids": ids, "labels": ids} for ids in torch.randint(264, (64, 8))],
    args=TrainingArguments(
        "output", max_steps=24, learning_rate=0.01, save_strategy="no", use_cpu=True, report_to="none"
    ),
).train()
