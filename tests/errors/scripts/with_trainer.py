"""Trainer. On several ranks, it fills up the short last batch."""

import task
import torch
from transformers import Trainer, TrainingArguments


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(task.WIDTH, 1)

    def forward(self, points, labels):
        epochs_done, steps_done = divmod(trainer.state.global_step, task.EPOCH_STEPS)
        if self.training:
            task.reach_step(epochs_done, steps_done + 1, labels)
        else:
            task.reach("evaluation", epochs_done - 1, labels)
        return {"loss": self.layer(points).square().mean()}


class SavingTrainer(Trainer):
    def save_model(self, *args, **kwargs):
        task.reach("save", self.state.global_step // task.EPOCH_STEPS - 1)
        super().save_model(*args, **kwargs)


arguments = TrainingArguments(
    "output",
    num_train_epochs=task.EPOCHS,
    per_device_train_batch_size=task.BATCH,
    per_device_eval_batch_size=task.BATCH,
    eval_strategy="epoch",
    save_strategy="epoch",
    use_cpu=True,
    report_to=[],
    disable_tqdm=True,
)
torch.manual_seed(0)
trainer = SavingTrainer(Model(), arguments, train_dataset=task.training_set(), eval_dataset=task.evaluation_set())
task.reach("setup")

trainer.train()
task.reach("afterwards")
