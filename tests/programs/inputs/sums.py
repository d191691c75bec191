"""A tiny language model with a tokenizer of bytes, and some sums to learn."""

import json
from pathlib import Path

import tokenizers
import torch
import transformers

vocabulary = {letter: index for index, letter in enumerate(sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet()))}
transformers.Qwen2Tokenizer(vocab=vocabulary | {"<|endoftext|>": 256}, merges=[]).save_pretrained("model")
sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2, "num_key_value_heads": 2}
torch.manual_seed(0)
config = transformers.Qwen2Config(vocab_size=264, num_hidden_layers=1, eos_token_id=256, **sizes)
transformers.Qwen2ForCausalLM(config).save_pretrained("model")
sums = [{"instruction": f"{number} + 3", "input": "", "output": str(number + 3)} for number in range(36)]
Path("sums.json").write_text(json.dumps(sums))
