"""A DeepSpeed pipeline of two stages without zrun. The last stage has much more work."""

import itertools
import time

import strategies
import torch


class SlowLinear(torch.nn.Linear):
    def forward(self, inputs):
        time.sleep(0.03)
        return super().forward(inputs)


deepspeed = strategies.import_deepspeed()
deepspeed.init_distributed("gloo")
layers = [torch.nn.Linear(4, 4), SlowLinear(4, 4)]
model = deepspeed.PipelineModule(layers, num_stages=2, loss_fn=torch.nn.MSELoss(), partition_method="uniform")
config = {"train_batch_size": 2, "train_micro_batch_size_per_gpu": 2, "steps_per_print": 1000}
engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.SGD(model.parameters(), lr=0.01), config=config)
batches = itertools.repeat((torch.ones(2, 4), torch.zeros(2, 4)))
for _ in range(350):
    engine.train_batch(batches)
