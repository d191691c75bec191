"""Writes a tiny model and a few Parquet shards at their first use, so that the example needs no download."""

import random
import textwrap
from pathlib import Path
from pydoc_data.topics import topics

import pyarrow as pa
import pyarrow.parquet as pq
from tokenizers.pre_tokenizers import ByteLevel
from transformers import Qwen3_5ForCausalLM, Qwen3_5TextConfig, Qwen3_5Tokenizer, set_seed

VALIDATION_ROWS = 32


def model_folder() -> str:
    """A random model with one Gated DeltaNet layer and one attention layer, and a tokenizer of bytes."""
    folder = Path("inputs/model")
    if folder.exists():
        return str(folder)

    vocabulary = {symbol: index for index, symbol in enumerate(sorted(ByteLevel.alphabet()))}
    tokenizer = Qwen3_5Tokenizer(vocab=vocabulary, merges=[])
    config = Qwen3_5TextConfig(
        vocab_size=len(tokenizer),
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=2,
        layer_types=["linear_attention", "full_attention"],
        num_attention_heads=2,
        num_key_value_heads=1,
        head_dim=16,
        linear_num_key_heads=2,
        linear_num_value_heads=2,
        linear_key_head_dim=16,
        linear_value_head_dim=16,
        attention_dropout=0.1,
        tie_word_embeddings=True,
    )

    set_seed(0)
    unfinished = folder.with_suffix(".unfinished")
    Qwen3_5ForCausalLM(config).save_pretrained(unfinished)
    tokenizer.save_pretrained(unfinished)
    return str(unfinished.rename(folder))


def data_folder() -> str:
    """The Python language reference, in shuffled lines."""
    folder = Path("inputs/data")
    if folder.exists():
        return str(folder)

    lines = textwrap.wrap(" ".join("".join(topics.values()).split()), width=70)
    random.Random(0).shuffle(lines)

    unfinished = folder.with_suffix(".unfinished")
    unfinished.mkdir(parents=True, exist_ok=True)
    for split, rows, count in (("validation", lines[:VALIDATION_ROWS], 2), ("train", lines[VALIDATION_ROWS:], 4)):
        for shard in range(count):
            pq.write_table(pa.table({"text": rows[shard::count]}), unfinished / f"{split}-{shard}.parquet")
    return str(unfinished.rename(folder))
