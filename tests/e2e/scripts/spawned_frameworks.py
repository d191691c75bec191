"""`spawned_frameworks.py lightning|trainer`: `ddp_spawn`, or Trainer in the workers of mp.spawn.

Both save after every 4 steps, and resume by themselves. Rank 1 stops in step 11, once.
"""

import os
import socket
import sys
import time
from pathlib import Path

import torch

TOKENS = torch.randint(32, (16, 8), generator=torch.Generator().manual_seed(0))


def hold(completed):
    if (torch.distributed.get_rank(), completed) == (1, 10) and not Path("group-1.pid").exists():
        Path("pid").write_text(str(os.getpid()))
        Path("pid").rename("group-1.pid")
        time.sleep(1000)


def write_weights(model):
    Path("weights").write_text(str([weight.tolist() for weight in model.parameters()]))


def run_trainer(rank, port):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    import transformers

    class Hold(transformers.TrainerCallback):
        def on_step_begin(self, _args, state, _control, **_):
            hold(state.global_step)

    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=32, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2
    )
    model = transformers.LlamaForCausalLM(config)
    arguments = transformers.TrainingArguments(
        "out", max_steps=16, save_steps=4, per_device_train_batch_size=2, use_cpu=True, disable_tqdm=True, report_to=[]
    )
    data = [{"input_ids": row, "labels": row} for row in TOKENS]
    trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=[Hold()])
    trainer.train(resume_from_checkpoint=any(Path("out").glob("checkpoint-*")))
    if rank == 0:
        write_weights(model)
    torch.distributed.destroy_process_group()


if sys.argv[1] == "lightning":
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = torch.nn.Sequential(torch.nn.Embedding(32, 8), torch.nn.Linear(8, 1))

        def training_step(self, batch):
            hold(self.global_step)
            return self.layers(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

        def train_dataloader(self):
            sampler = torch.utils.data.DistributedSampler(TOKENS, shuffle=False)
            return torch.utils.data.DataLoader(TOKENS, 2, sampler=sampler)


def run_lightning():
    torch.manual_seed(0)
    model = Model()
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy="ddp_spawn", max_epochs=4, logger=False, enable_progress_bar=False
    )
    trainer.fit(model, ckpt_path=max(Path("checkpoints").glob("*.ckpt"), default=None))
    write_weights(model)


if __name__ == "__main__" and sys.argv[1] == "lightning":
    run_lightning()
elif __name__ == "__main__":
    with socket.create_server(("127.0.0.1", 0)) as probe:
        free_port = probe.getsockname()[1]
    torch.multiprocessing.spawn(run_trainer, (free_port,), 2)
