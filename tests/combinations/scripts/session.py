"""A loop with Session and Loader, whose dropout draws from the saved generators."""

import itertools
import os

import torch
import torch.distributed as dist

from zrun.worker import Loader, Session

import recipe  # isort: skip - after the libraries, so that standbys preload those
import witness  # isort: skip

STEPS = recipe.total_steps(recipe.GLOBAL_BATCH)


class Stream:
    def __init__(self, rows):
        self.rows = rows

    def stream(self, epoch, start):
        return itertools.islice(self.rows, start, None)


if __name__ == "__main__":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")

    model = recipe.load_model().cuda()
    if not recipe.USES_ZERO:
        model = recipe.wrap(model)
    optimizer = recipe.make_optimizer(model)
    scheduler = recipe.make_scheduler(optimizer, STEPS)
    state = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    if recipe.USES_ZERO:
        import deepspeed

        config = recipe.zero_config(recipe.GLOBAL_BATCH // recipe.WORLD)
        model, *_ = deepspeed.initialize(model=model, optimizer=optimizer, lr_scheduler=scheduler, config=config)
        state = {"model": model}

    data = recipe.load_data()
    if recipe.options.data == "stream":
        data = Stream(data)
    loader = Loader(data, global_batch=recipe.GLOBAL_BATCH, num_workers=recipe.WORKERS, collate_fn=recipe.collate)

    with Session(**state, data=loader) as run:
        for batch in run.steps(total=STEPS):
            tokens = batch["input_ids"].cuda()
            witness.begins(run.step, tokens, optimizer)
            loss = model(input_ids=tokens, labels=tokens).loss * run.weight
            if recipe.USES_ZERO:
                model.backward(loss)
                model.step()
            else:
                loss.backward()
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            witness.completes(run.step)

            if run.step % recipe.options.save_steps == 0:
                run.save()

    witness.finishes(model)
    dist.destroy_process_group()
