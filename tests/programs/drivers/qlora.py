"""QLoRA with a paged 8-bit optimizer on a tiny Qwen2, whose biases bitsandbytes casts in the first forward pass."""

from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model, prepare_model_for_kbit_training
from transformers import BitsAndBytesConfig, Qwen2Config, Qwen2ForCausalLM, Trainer, TrainingArguments, set_seed

import recorder  # noqa: F401  # isort: skip

if not Path("base").exists():
    set_seed(0)
    sizes = {"hidden_size": 128, "intermediate_size": 2048, "num_attention_heads": 2, "num_key_value_heads": 2}
    Qwen2ForCausalLM(Qwen2Config(vocab_size=1024, num_hidden_layers=2, **sizes)).save_pretrained("base")
set_seed(1)
four_bits = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=torch.bfloat16)
model = Qwen2ForCausalLM.from_pretrained("base", quantization_config=four_bits, dtype=torch.bfloat16, device_map="cpu")
adapter = LoraConfig(r=32, target_modules=["q_proj"], task_type="CAUSAL_LM")
Trainer(
    model=get_peft_model(prepare_model_for_kbit_training(model), adapter),
    train_dataset=[{"input_ids": ids, "labels": ids} for ids in torch.randint(1024, (64, 8))],
    args=TrainingArguments(
        "output",
        max_steps=24,
        per_device_train_batch_size=2,
        optim="paged_adamw_8bit",
        learning_rate=0.001,
        save_strategy="no",
        use_cpu=True,
        bf16=True,
        report_to="none",
    ),
).train()
