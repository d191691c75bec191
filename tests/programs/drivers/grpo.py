"""TRL's GRPO on a tiny model. Each block of generations is used for eight steps, and most saves fall inside one."""

import pyarrow as pa
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast, set_seed
from trl import GRPOConfig, GRPOTrainer

import recorder  # noqa: F401  # isort: skip

WORDS = ["<pad>", "<end>", *"abcdefghijklmn"]


def reward(completion_ids, **_):
    return [sum(ids) / 50 for ids in completion_ids]


set_seed(0)
words = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}, unk_token=WORDS[0]))
words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
GRPOTrainer(
    model=LlamaForCausalLM(LlamaConfig(vocab_size=len(WORDS), pad_token_id=0, eos_token_id=1, **sizes)),
    processing_class=PreTrainedTokenizerFast(tokenizer_object=words, pad_token=WORDS[0], eos_token=WORDS[1]),
    reward_funcs=reward,
    train_dataset=Dataset(pa.table({"prompt": [f"{word} a b" for word in WORDS[2:]]}), fingerprint="prompts"),
    args=GRPOConfig(
        "output",
        max_steps=48,
        num_iterations=8,
        num_generations=2,
        per_device_train_batch_size=4,
        max_completion_length=6,
        learning_rate=0.01,
        save_steps=10,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        report_to="none",
    ),
).train()
