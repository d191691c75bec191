"""Plain loops of several kinds. It writes what each step's loss was, by the script's own account, to expected.json."""

import gc
import json
import weakref
from pathlib import Path

import torch
from torch.utils.checkpoint import checkpoint

model = torch.nn.Linear(4, 1)
critic = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
expected = []


def compute():
    return model(torch.rand(3, 4)).square().mean() + 2


def simple():
    loss = compute()
    loss.backward()
    value = loss.item()
    loss.detach().zero_()  # as an all-reduce changes it
    optimizer.step()
    alive = weakref.ref(loss)
    del loss
    assert alive() is None
    return {"backward_loss": value}


def accumulated():
    losses = [compute() for _ in range(4)]
    for loss in losses:
        (loss / 4).backward()
    optimizer.step()
    return {"backward_loss": torch.stack(losses).mean().item()}


def checkpointed():
    inputs = torch.rand(1, 4, requires_grad=True)
    loss = checkpoint(model, inputs, use_reentrant=True).sum() + 5  # its inner backward pass has a scalar too
    torch.autograd.backward([loss])
    optimizer.step()
    return {"backward_loss": loss.item()}


def after_saliency():
    model.eval()
    compute().backward()
    model.train()
    return simple()


def compiled():
    @torch.compile(backend="eager")
    def step():
        loss = compute()
        loss.backward()
        return loss

    loss = step()
    optimizer.step()
    return {"backward_loss": loss.item()}


def overflowing():
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127)
    before = model.weight.clone()
    losses = [compute() * 100, compute() * 100]
    for scaled in [scaler.scale(loss) for loss in losses]:
        assert scaled.isinf()
        scaled.backward()
    scaler.step(optimizer)
    assert torch.equal(before, model.weight)
    return {"backward_loss": sum(losses).item()}


def changed_after_scaling(scale=8.0):
    scaler = torch.amp.GradScaler("cpu", init_scale=scale)
    scaled = scaler.scale(compute() * 100) / 2
    scaled.backward()
    scaler.step(optimizer)
    return {"scaled_backward_loss": scaled.item()} if scaled.isfinite() else {}


def overflowing_unseen():
    return changed_after_scaling(2.0**127)


def adversarial():
    critic_optimizer = torch.optim.SGD(critic.parameters(), lr=0.01)
    real, fake = compute(), compute()
    real.backward()
    fake.backward()
    optimizer.step()
    other = critic(torch.ones(1)).sum()
    other.backward()
    critic_optimizer.step()
    return {"backward_loss": (real + fake).item(), "backward_loss_2": other.item()}


def with_closure():
    first = simple()
    second = torch.optim.LBFGS(model.parameters(), max_iter=3)
    inputs, losses = torch.rand(3, 4), []

    def closure():
        second.zero_grad()
        losses.append(model(inputs).square().mean())
        losses[-1].backward()
        return losses[-1]

    second.step(closure)
    assert len(losses) > 1
    return first | {"backward_loss_2": losses[0].item()}


def diverged():
    (compute() * float("nan")).backward()
    optimizer.step()
    return {"backward_loss": "nan"}


for kind in (
    *(simple, accumulated, checkpointed, after_saliency, compiled, overflowing, accumulated),
    *(changed_after_scaling, overflowing_unseen, adversarial, simple, with_closure, diverged),
):
    optimizer.zero_grad()
    expected.append(kind())
    gc.collect()
Path("expected.json").write_text(json.dumps(expected))
