"""Five steps of four samples on two ranks. Sample 11 fails an assertion on its GPU, or fills the GPU."""

import os
import sys
import threading

import torch
import torch.distributed as dist
from tests.null_gpu import controls

BAD_SAMPLE = 11
STEPS = 5
ROWS = [{"number": torch.tensor(number)} for number in range(40)]
loop, fault = sys.argv[1:]
controls.compute_on_host("take")  # with these two, zrun samples the weights to verify a resume
controls.compute_on_host("stack")


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(8))

    def forward(self, number):
        is_bad = BAD_SAMPLE in number.cpu()
        if is_bad and fault == "memory":
            torch.empty(100 << 30, dtype=torch.uint8, device="cuda")

        if is_bad:
            controls.busy(3600)
        # As under FSDP, NCCL's watchdog has a pending collective to poll.
        dist.all_reduce(torch.empty(1, device="cuda"))
        if is_bad:
            controls.device_assert()
            threading.Event().wait()  # so that the watchdog is always the first to see the error
        return {"loss": self.weight.sum()}


def with_session():
    from zrun.worker import Loader, Session

    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    model = Model().cuda()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with Session(model=model, optimizer=optimizer, data=Loader(ROWS, global_batch=4, shuffle=False)) as run:
        for batch in run.steps(total=STEPS):
            model(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
            torch.cuda.synchronize()
    dist.destroy_process_group()


def with_trainer():
    from transformers import Trainer, TrainingArguments

    class InOrder(Trainer):
        def _get_train_sampler(self, *_):
            return torch.utils.data.SequentialSampler(self.train_dataset)

    arguments = TrainingArguments("output", max_steps=STEPS, per_device_train_batch_size=2, report_to="none")
    InOrder(Model(), arguments, train_dataset=ROWS).train()


{"session": with_session, "trainer": with_trainer}[loop]()
