"""An unedited script for transformers' Trainer that evaluates, and saves no checkpoint."""

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

import witness  # isort: skip - after the libraries, so that standbys preload those


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.net = witness.network()

    def forward(self, features, index):
        if self.training:
            witness.begins(trainer.state.global_step + 1, index)
        return {"loss": witness.loss(self.net, features), "prediction": self.net(features)}


class Record(TrainerCallback):
    def on_optimizer_step(self, args, state, control, **_):
        witness.completes(state.global_step + 1)


def compute_metrics(_predictions):
    witness.evaluates(trainer.state.global_step)
    return {}


arguments = TrainingArguments(
    "output",
    num_train_epochs=witness.EPOCHS,
    per_device_train_batch_size=witness.BATCH,
    learning_rate=0.01,
    save_strategy="no",
    eval_strategy="steps",
    eval_steps=witness.EVALUATION_STEPS,
    label_names=["index"],
    use_cpu=not torch.cuda.is_available(),
    ddp_find_unused_parameters=False,
    ddp_bucket_cap_mb=witness.BUCKET_MB,
    report_to="none",
)
data = {"train_dataset": witness.Samples(), "eval_dataset": witness.Samples(4)}
trainer = Trainer(model=Model(), args=arguments, compute_metrics=compute_metrics, callbacks=[Record()], **data)
witness.sets_up()
trainer.train()
witness.finishes(trainer.model)
torch.distributed.destroy_process_group()
