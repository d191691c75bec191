"""An unedited script for transformers' Trainer."""

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

import witness  # isort: skip - after the libraries, so that standbys preload those


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.net = witness.network()

    def forward(self, features, index):
        witness.begins(trainer.state.global_step + 1, index)
        return {"loss": witness.loss(self.net, features)}


class Record(TrainerCallback):
    def on_optimizer_step(self, args, state, control, **_):
        witness.completes(state.global_step + 1)


arguments = TrainingArguments(
    "output",
    num_train_epochs=witness.EPOCHS,
    per_device_train_batch_size=witness.BATCH,
    learning_rate=0.01,
    save_steps=witness.SAVE_STEPS,
    save_total_limit=witness.STEPS // witness.SAVE_STEPS,
    use_cpu=not torch.cuda.is_available(),
    ddp_find_unused_parameters=False,
    ddp_bucket_cap_mb=witness.BUCKET_MB,
    report_to="none",
)
trainer = Trainer(model=Model(), args=arguments, train_dataset=witness.Samples(), callbacks=[Record()])
witness.sets_up()
trainer.train()
witness.finishes(trainer.model)
torch.distributed.destroy_process_group()
