"""An unedited script that trains a small Llama on two ranks. Each step accumulates the next eight rows.

outputs.jsonl gets each row's number and the size of its logits, which shows the weights that it has met.
"""

import argparse
import ctypes
import json
import os
from pathlib import Path

import torch
from torch.utils.data import DataLoader, IterableDataset, SequentialSampler
from transformers import LlamaConfig, LlamaForCausalLM

STEPS = 6
ROWS_PER_STEP = 8
ROWS = STEPS * ROWS_PER_STEP
RATE = 0.01
VOCABULARY = 64
CUDA_ERROR_ASSERT = 710
ZERO3 = {
    "train_micro_batch_size_per_gpu": 2,
    "gradient_clipping": 0,
    "zero_optimization": {"stage": 3, "reduce_bucket_size": 100_000, "stage3_param_persistence_threshold": 100},
}


def make_tokens():
    tokens = torch.randint(VOCABULARY, (ROWS, 8), generator=torch.Generator().manual_seed(0))
    tokens[:, 0] = torch.arange(ROWS)
    return tokens


def make_model():
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, use_cache=False, attn_implementation="eager", **sizes))


def make_optimizer(model):
    optimizer = torch.optim.AdamW(model.parameters(), RATE, weight_decay=0)
    return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / STEPS)


def measure(tokens, output):
    return list(zip(tokens[:, 0].tolist(), output.logits.detach().square().mean((1, 2)).tolist(), strict=True))


def record(_model, _args, inputs, output):
    with Path("outputs.jsonl").open("a") as file:
        file.write(json.dumps(measure(inputs["input_ids"], output)) + "\n")


def assert_on_device(_model, _args, inputs):
    if inputs["input_ids"].cpu().max() >= VOCABULARY:
        ctypes.CDLL("libcuda.so.1").null_gpu_fail(CUDA_ERROR_ASSERT)


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def with_trainer(model, rows, options):
    from transformers import Trainer, TrainingArguments

    class InOrder(Trainer):
        def _get_train_sampler(self, *_):
            return SequentialSampler(self.train_dataset)

        def training_step(self, model, inputs, _count=None):
            loss = model(**inputs).loss / 2
            self.accelerator.backward(loss)
            return loss.detach()

    settings = {
        "cpu": {"use_cpu": True, "ddp_backend": "gloo"},
        "fsdp1": {"fsdp": True, "fsdp_config": {"version": 1}},
        "zero3": {"deepspeed": ZERO3 | {"gradient_accumulation_steps": 2}},
    }[options.sharding]
    arguments = TrainingArguments(
        "out",
        max_steps=STEPS,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=RATE,
        max_grad_norm=0,
        dataloader_num_workers=1,
        logging_steps=1,
        save_steps=3,
        disable_tqdm=True,
        **settings,
    )
    if options.stream:
        Trainer(model, arguments, train_dataset=Stream(rows)).train()
    else:
        InOrder(model, arguments, train_dataset=rows).train()


def with_lightning(model, rows, options):
    import lightning
    from lightning.pytorch.strategies import DeepSpeedStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = model

        def training_step(self, batch):
            return self.net(**batch).loss

        def on_train_batch_end(self, outputs, *_):
            self.log("loss", outputs["loss"])

        def configure_optimizers(self):
            optimizer, scheduler = make_optimizer(self)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    if options.sharding == "zero3":
        strategy = DeepSpeedStrategy(config=ZERO3)
    else:
        strategy = {"cpu": "ddp", "fsdp1": "fsdp"}[options.sharding]
    trainer = lightning.Trainer(
        max_steps=STEPS,
        devices=2,
        strategy=strategy,
        accumulate_grad_batches=2,
        use_distributed_sampler=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        logger=False,
    )
    share = rows[int(os.environ["RANK"]) :: 2]
    trainer.fit(Module(), DataLoader(Stream(share) if options.stream else share, 2, num_workers=1))


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("framework")
    parser.add_argument("sharding")
    parser.add_argument("--stream", action="store_true")
    parser.add_argument("--device-assert", action="store_true")
    options = parser.parse_args()

    tokens = make_tokens()
    tokens[json.loads(Path("bad_rows.json").read_text()), 3] = 5000
    model = make_model()
    model.register_forward_hook(record, with_kwargs=True)
    if options.device_assert:
        model.register_forward_pre_hook(assert_on_device, with_kwargs=True)

    train = {"trainer": with_trainer, "lightning": with_lightning}[options.framework]
    train(model, [{"input_ids": row, "labels": row} for row in tokens], options)


if __name__ == "__main__":
    main()
