"""An ordinary Trainer script, which knows nothing of zrun. Its only addition is a callback that records the steps."""

import record
import torch
from transformers import AutoModelForCausalLM, LlamaConfig, Trainer, TrainerCallback, TrainingArguments, set_seed

SAMPLES = 200_000


class RandomTokens(torch.utils.data.Dataset):
    def __init__(self, vocabulary: int, tokens: int) -> None:
        self.vocabulary = vocabulary
        self.tokens = tokens

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> dict:
        tokens = torch.randint(self.vocabulary, (self.tokens,), generator=torch.Generator().manual_seed(index))
        return {"input_ids": tokens, "labels": tokens}


class RecordSteps(TrainerCallback):
    def on_train_begin(self, *_, **__) -> None:
        record.note("train-begin")

    def on_step_end(self, _args, state, _control, **_) -> None:
        record.note_step(state.global_step)


def initialize_model() -> torch.nn.Module:
    settings = record.settings()
    with torch.device(settings["device"]):
        config = LlamaConfig(**settings["llama"])
        return AutoModelForCausalLM.from_config(config, dtype=getattr(torch, settings["dtype"]))


def build_trainer(trainer_class: type[Trainer] = Trainer) -> Trainer:
    settings = record.settings()
    set_seed(0)
    if "pretrained" in settings:
        model = AutoModelForCausalLM.from_pretrained(settings["pretrained"], dtype=getattr(torch, settings["dtype"]))
    else:
        model = initialize_model()
    record.note("model")

    arguments = TrainingArguments(
        output_dir="output",
        max_steps=1_000_000,
        per_device_train_batch_size=settings["batch"],
        bf16=True,
        dataloader_num_workers=2,
        save_steps=settings.get("save_steps", 500),
        logging_steps=50,
        disable_tqdm=True,
        report_to=[],
        use_cpu=settings["device"] == "cpu",
    )
    data = RandomTokens(settings["llama"]["vocab_size"], settings["tokens"])
    trainer = trainer_class(model, arguments, train_dataset=data, callbacks=[RecordSteps()])
    record.note("trainer")
    return trainer


def main(first_line_at: float) -> None:
    record.note_start(first_line_at)
    build_trainer().train()
