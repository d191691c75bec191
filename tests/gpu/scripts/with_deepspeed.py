"""A DeepSpeed engine with a Session."""

import deepspeed
import torch

from zrun.worker import Session

import recipe  # isort: skip - after the libraries, so that standbys preload those
import witness  # isort: skip


def main():
    recipe.prepare_gpu(for_framework=True)
    recipe.join_ranks()
    model = recipe.make_model()
    optimizer = torch.optim.AdamW(model.parameters(), recipe.RATE)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, recipe.rate_factor)
    config = recipe.deepspeed_config()
    engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, lr_scheduler=scheduler, config=config)

    with Session(model=engine, data=recipe.make_loader()) as run:
        for tokens in run.steps(total=recipe.PLANNED_STEPS):
            witness.begins(run.step)
            loss = engine(tokens.cuda(non_blocking=True))
            engine.backward(loss)
            engine.step()
            witness.computes(run.step, loss)
            witness.completes(run.step)
            if run.step >= recipe.options.steps:
                break
    witness.finishes(model)


if __name__ == "__main__":
    main()
