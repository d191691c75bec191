"""Writes what a user would download into the working directory: three tiny pretrained models, and a dataset."""

import json
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import torch
from transformers import AutoModelForCausalLM, GPT2Config, LlamaConfig, Qwen3Config

SHARDS = 12
"""Two workers on each of one, two or three ranks get equally many."""
SHARD_ROWS = 3
VOCABULARY = 67
"""A prime, so that the ranks' shards of the embedding are uneven."""

sizes = {
    "vocab_size": VOCABULARY,
    "hidden_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "max_position_embeddings": 16,
    "bos_token_id": 0,
    "eos_token_id": 0,
    "use_cache": False,
}
configs = [
    GPT2Config(**sizes, embd_pdrop=0.0, resid_pdrop=0.0),
    Qwen3Config(**sizes, intermediate_size=48, num_key_value_heads=1, head_dim=16, tie_word_embeddings=True),
    LlamaConfig(**sizes, intermediate_size=48),
]
torch.manual_seed(0)
for config in configs:
    AutoModelForCausalLM.from_config(config).save_pretrained(config.model_type)

rows = [{"input_ids": [index, *torch.randint(VOCABULARY, (7,)).tolist()]} for index in range(SHARDS * SHARD_ROWS)]
Path("rows.json").write_text(json.dumps(rows))
for shard in range(SHARDS):
    pq.write_table(pa.Table.from_pylist(rows[shard::SHARDS]), f"shard-{shard:02}.parquet")
