"""A rank's trace of a script without a Session."""

import copy

import torch
from torch import nn

from zrun.core.ipc.injected_faults import Drill
from zrun.core.ipc.settings import RankSettings
from zrun.restart.drill.trace import Trace
from zrun.watch.rank.context import RankContext


def train(drill, attempt, models, steps):
    """Take turns like a GAN, whose step is counted at its first update. Return the trace and the saves."""
    trace = Trace(drill, RankContext(0, 1, attempt, RankSettings()))
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.1) for model in models]
    saves = []
    for step in range(1, steps + 1):
        for model, optimizer in zip(models, optimizers, strict=True):
            optimizer.zero_grad()
            model(torch.ones(2)).square().sum().backward()
            trace.record_update(optimizer)
            optimizer.step()
            if optimizer is optimizers[0]:
                trace.record_step(step, None, session=False)
        saves.append([copy.deepcopy(model.state_dict()) for model in models])
    return trace, saves


def test_a_resume_that_zrun_did_not_see_is_placed_by_its_weights(tmp_path):
    models = [nn.Linear(2, 2), nn.Linear(2, 1)]
    calm = Drill(str(tmp_path / "calm"))
    _, saves = train(calm, 1, models, 4)
    for model, state in zip(models, saves[1], strict=True):
        model.load_state_dict(state)
    trace, _ = train(Drill(str(tmp_path / "disturbed"), baseline=str(calm.traces_dir)), 2, models, 1)
    assert trace.step_offset == 2
