"""A hand-written loop with a Session."""

import torch
import torch.distributed as dist

from zrun.worker import Session

import recipe  # isort: skip - after the libraries, so that standbys preload those
import witness  # isort: skip


def evaluate(run, step, loss, group):
    """Average the loss in a second process group. A Session's short wait for an idle rank does not apply here."""
    with run.phase("eval"):
        if witness.strikes("eval-kernel", step):
            witness.stick_kernel()
        if witness.strikes("cycle", step):  # the other rank goes on to wait in `group`
            dist.barrier()
        score = loss.detach().clone()
        dist.all_reduce(score, group=group)
        score.item()


def main():
    options = recipe.options
    recipe.prepare_gpu()
    recipe.join_ranks()
    group = dist.new_group() if witness.PLANNED_FAULT in {"eval-kernel", "cycle"} else None
    model = recipe.distribute(recipe.make_model())
    optimizer = recipe.make_optimizer(model)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, recipe.rate_factor)
    scaler = torch.amp.GradScaler(enabled=options.precision == "fp16", growth_interval=3)
    if options.compile:
        model = torch.compile(model, mode=options.compile)

    with Session(
        model=model, optimizer=optimizer, scheduler=scheduler, scaler=scaler, data=recipe.make_loader()
    ) as run:
        for tokens in run.steps(total=recipe.PLANNED_STEPS):
            witness.begins(run.step)
            with torch.autocast("cuda", recipe.DTYPE):
                loss = model(tokens.cuda(non_blocking=True))
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            optimizer.zero_grad()
            witness.computes(run.step, loss)
            witness.completes(run.step)
            if group is not None and run.step in {1, witness.FAULT_STEP}:  # the group connects in the first one
                evaluate(run, run.step, loss, group)
            if run.step >= options.steps:
                break
    witness.finishes(model)


if __name__ == "__main__":
    main()
