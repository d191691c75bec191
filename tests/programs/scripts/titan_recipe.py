"""A recipe for torchtitan: a Llama of two layers, on bytes of made-up text."""

import json
from dataclasses import dataclass
from pathlib import Path

import steering
import torch
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data import ConcatThenSplitPackingConfig, GrainDataLoader, SingleDatasetConfig
from torchtitan.components.data.sources import IndexedJsonlSource
from torchtitan.components.data.text_datasets import TextProcessor
from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.components.optim import AdamW, LRSchedulersContainer, Optim, OptimizersContainer
from torchtitan.components.tokenizer import BaseTokenizer
from torchtitan.config import DebugConfig, TrainingConfig
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.common.attention import attention
from torchtitan.models.llama3 import build_model_config
from torchtitan.observability.metrics import MetricsProcessor
from torchtitan.tools import utils
from torchtitan.trainer import Trainer

LAYOUTS = {
    "tensor": {"tensor_parallel_degree": 2},
    "pipeline": {"pipeline_parallel_degree": 2, "num_pp_microbatches": 2, "pipeline_parallel_schedule": "GPipe"},
}


class Bytes(BaseTokenizer):
    @dataclass(kw_only=True, slots=True)
    class Config(BaseTokenizer.Config):
        pass

    def __init__(self, *_, **__):
        super().__init__()
        self.bos_id, self.eos_id = 1, 2

    def encode(self, text, **_):
        return [self.bos_id, *text.encode(), self.eos_id]

    def decode(self, tokens, **_):
        return bytes(tokens).decode()

    def get_vocab_size(self):
        return 256


def causal_attention(query, key, value, *_, **__):
    """The null GPU has no flash attention."""
    heads_first = [one.float().transpose(0, 1) for one in (query, key, value)]
    return torch.nn.functional.scaled_dot_product_attention(*heads_first, is_causal=True).transpose(0, 1)


def clamped_normal(tensor, mean, std, low, high, generator=None):
    """torch's version draws until all values fit, but a DTensor on the null GPU draws the same ones each time."""
    return tensor.detach().normal_(mean, std).clamp_(low, high)


def log(self, step, loss, *args, original=MetricsProcessor.log, **kwargs):
    original(self, step, loss, *args, **kwargs)
    steering.logged(step, loss)


def tiny():
    attention._varlen_attn, utils.get_cuda_flash_attention_impl = causal_attention, lambda: None
    MetricsProcessor.log, torch.nn.init._no_grad_trunc_normal_ = log, clamped_normal
    text = Path(f"text-{steering.RANK}.jsonl")
    text.write_text("".join(json.dumps({"text": f"{n} squared is {n * n}"}) + "\n" for n in range(500)))
    parallelism = ParallelismConfig(**LAYOUTS.get(steering.LAYOUT, {}))
    model = build_model_config("debugmodel", seq_len=32, parallelism=parallelism)
    model.layers = model.layers[:2]
    source = IndexedJsonlSource.Config(patterns=(str(text),))
    samples = SingleDatasetConfig(source=source, processor=TextProcessor.Config())
    return Trainer.Config(
        model=model,
        parallelism=parallelism,
        loss=CrossEntropyLoss.Config(global_vocab_size=model.vocab_size),
        tokenizer=Bytes.Config(),
        hf_assets_path=".",
        dataloader=GrainDataLoader.Config(dataset=ConcatThenSplitPackingConfig(dataset=samples), max_num_documents=16),
        optim=Optim.Config(
            optimizer=OptimizersContainer.Config(optimizers=[AdamW.Config(pattern=".*", lr=1e-3)]),
            lr_scheduler=LRSchedulersContainer.Config(warmup_steps=2),
        ),
        training=TrainingConfig(
            num_tokens_per_microbatch_per_dp_rank=64,
            max_context_length=32,
            steps=steering.STEPS,
            mixed_precision_param="float32",
            disable_cuda_graphs=True,
        ),
        checkpointer=CheckpointManager.Config(
            folder="saves",
            interval=steering.INTERVAL,
            keep_latest_k=3,
            async_mode="async" if steering.ASYNCHRONOUS else "disabled",
        ),
        metrics=MetricsProcessor.Config(log_freq=1),
        debug=DebugConfig(seed=1),
        activation_remat=None,
        dump_folder=".",
    )
