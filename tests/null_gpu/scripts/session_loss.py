"""A Session that reports nothing, and whose device is far behind its host. Step n has the loss n."""

import json

import torch
from tests.null_gpu import controls

from zrun.worker import Session

STEPS = 6
WAITS = ("cudaDeviceSynchronize", "cudaStreamSynchronize", "cudaEventSynchronize", "pageable copy")


class Given(torch.autograd.Function):
    """Returns a value that was copied from the host, since the null GPU computes none."""

    @staticmethod
    def forward(_context, _weight, value):
        return value.detach()

    @staticmethod
    def backward(_context, gradient):
        return gradient, None


weight = torch.nn.Parameter(torch.zeros(()).cuda())
optimizer = torch.optim.SGD([weight], lr=0.1)
losses = [torch.tensor(float(step)).cuda() for step in range(1, STEPS + 1)]
with Session(model=torch.nn.ParameterList([weight]), optimizer=optimizer) as run:
    for step in run.steps(total=STEPS):
        if step == 1:
            before = sum(map(controls.calls, WAITS))
            controls.busy(5)
        Given.apply(weight, losses[step - 1]).backward()
        optimizer.step()
        optimizer.zero_grad()
        waits = sum(map(controls.calls, WAITS)) - before
        is_behind = not torch.cuda.current_stream().query()
print(json.dumps({"waits": waits, "is_behind": is_behind}))
