"""Two trainings whose framework resumes from other weights than were trained. Each is killed once, after a save.

`experts`: transformers saves them under other names. `averaged`: Lightning saves while averaged weights are swapped in.
Each attempt appends the weights after every step to the file `steps`.
"""

import os
import signal
import sys
from pathlib import Path

import torch


def record(step, model):
    with Path("steps").open("a") as file:
        print(step, sum(parameter.double().abs().sum().item() for parameter in model.parameters()), file=file)
    if step == 6 and os.environ["ZRUN_ATTEMPT"] == "1":
        os.kill(os.getpid(), signal.SIGKILL)


def experts():
    from transformers import Qwen3MoeConfig, Qwen3MoeForCausalLM, Trainer, TrainerCallback, TrainingArguments

    class Record(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            record(state.global_step, model)

    sizes = {"vocab_size": 32, "hidden_size": 16, "moe_intermediate_size": 8, "num_experts": 2, "num_hidden_layers": 1}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2, "num_experts_per_tok": 2}
    model = Qwen3MoeForCausalLM(Qwen3MoeConfig(**sizes, **heads, experts_implementation="eager"))
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(32, (32, 8))]
    args = TrainingArguments("out", use_cpu=True, max_steps=7, save_steps=4, learning_rate=1e-2, report_to="none")
    Trainer(model=model, args=args, train_dataset=rows, callbacks=[Record()]).train()


def averaged():
    import lightning

    class Net(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer, self.trained = torch.nn.Linear(4, 1, bias=False), None

        def training_step(self, batch, _):
            return (self.layer(batch) - 1).square().mean()

        def validation_step(self, *_):
            pass

        def on_validation_start(self):
            self.trained = self.layer.weight.detach().clone()
            self.layer.weight.data.mul_(0.5)

        def on_train_epoch_start(self):
            if self.trained is not None:
                self.layer.weight.data.copy_(self.trained)

        def on_train_batch_end(self, *_):
            record(self.global_step, self)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    data = torch.utils.data.DataLoader(torch.randn(16, 4), batch_size=4)
    lightning.Trainer(max_epochs=2, accelerator="cpu", logger=False, num_sanity_val_steps=0).fit(Net(), data, data)


torch.manual_seed(0)
{"experts": experts, "averaged": averaged}[sys.argv[1]]()
