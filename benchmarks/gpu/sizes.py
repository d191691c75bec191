"""The settings of each job, which its script reads with `record.settings`."""


def _llama(width: int, mlp: int, layers: int, heads: int, kv_heads: int, vocabulary: int = 32_000) -> dict:
    return {
        "hidden_size": width,
        "intermediate_size": mlp,
        "num_hidden_layers": layers,
        "num_attention_heads": heads,
        "num_key_value_heads": kv_heads,
        "vocab_size": vocabulary,
    }


_NEVER = 10**9
"""An interval for Trainer's own saves. With short steps, its default of 500 would fall into the measurement."""

ON_GPU = {
    "link": {"bytes": 2 << 30},
    "trainer": {"llama": _llama(2048, 5632, 22, 32, 4), "dtype": "float32", "batch": 8, "tokens": 2048},
    "large": {"llama": _llama(4096, 11008, 32, 32, 32), "dtype": "bfloat16", "batch": 2, "tokens": 2048},
    "small-trainer": {
        "llama": _llama(256, 1024, 1, 4, 4, 512),
        "dtype": "float32",
        "batch": 8,
        "tokens": 64,
        "save_steps": _NEVER,
    },
    "small": {"width": 256, "layers": 4, "vocabulary": 512, "batch": 32, "tokens": 64},
    "compiled": {"width": 768, "layers": 4, "vocabulary": 50_304, "batch": 16, "tokens": 1024, "backend": "inductor"},
}

_TINY_LLAMA = {"llama": _llama(64, 128, 2, 2, 2, 512), "batch": 2, "tokens": 32, "save_steps": _NEVER}
_TINY_LOOP = {"width": 64, "layers": 1, "vocabulary": 512, "batch": 2, "tokens": 32}

TINY = {
    "link": {"bytes": 64 << 20},
    "trainer": _TINY_LLAMA | {"dtype": "float32", "pause_s": 0.2},
    "large": _TINY_LLAMA | {"dtype": "bfloat16", "pause_s": 0.2},
    "small-trainer": _TINY_LLAMA | {"dtype": "float32"},
    "small": _TINY_LOOP,
    "compiled": _TINY_LOOP | {"backend": "aot_eager"},
}
"""`pause_s` is a wait in each step, as for a GPU."""
