"""A plain loop whose device is far behind its host, and which then captures a graph. Step n has the loss n."""

import json

import torch
from tests.null_gpu import controls

from zrun.restart.verify.verification import verifier_of
from zrun.watch.rank.context import current_rank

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


weight = torch.zeros(()).cuda().requires_grad_()
optimizer = torch.optim.SGD([weight], lr=0.1)
halves = [torch.tensor(step / 2).cuda() for step in range(1, STEPS + 1)]
verifier = verifier_of(current_rank())
verifier.record_steps(after_checkpoint=True)  # as after a save, which itself would wait
before = sum(map(controls.calls, WAITS))
controls.busy(2)
for half in halves:
    optimizer.zero_grad()
    for _ in range(2):
        Given.apply(weight, half).backward()
    optimizer.step()
waits = sum(map(controls.calls, WAITS)) - before

graph = torch.cuda.CUDAGraph()
optimizer.zero_grad()
with torch.cuda.stream(torch.cuda.Stream()):  # `torch.cuda.graph` would first wait for the losses
    graph.capture_begin()
    Given.apply(weight, halves[0]).backward()
    optimizer.step()
    graph.capture_end()
graph.replay()
verifier.recorder.flush(wait=True)
print(json.dumps({"waits": waits}))
