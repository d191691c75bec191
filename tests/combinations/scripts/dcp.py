"""An unedited plain loop, which saves with torch.distributed.checkpoint and resumes if it is given `--resume`."""

import itertools
import os

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.utils.data import DataLoader, DistributedSampler

import recipe  # isort: skip - after the libraries, so that standbys preload those
import witness  # isort: skip

EPOCH_STEPS = recipe.SAMPLES // recipe.GLOBAL_BATCH

recipe.parser.add_argument("--resume", help="a checkpoint's folder")
options = recipe.parser.parse_args()


def read_epoch(epoch):
    """Yield this rank's share of each global batch. The global batches are the same on any number of ranks."""
    settings = {"num_workers": recipe.WORKERS, "collate_fn": recipe.collate}
    if options.data == "stream":
        for batch in DataLoader(data, recipe.GLOBAL_BATCH, **settings):
            yield batch["input_ids"][recipe.RANK :: recipe.WORLD].contiguous()
    else:
        sampler = DistributedSampler(data)
        sampler.set_epoch(epoch)
        for batch in DataLoader(data, recipe.GLOBAL_BATCH // recipe.WORLD, sampler=sampler, **settings):
            yield batch["input_ids"]


def collect_state(step):
    model_state, optimizer_state = get_state_dict(model, optimizer)
    return {"model": model_state, "optimizer": optimizer_state, "scheduler": scheduler, "step": step}


def resume(path):
    state = collect_state(0)
    dcp.load(state, checkpoint_id=path)
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    return state["step"]


if __name__ == "__main__":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    model = recipe.wrap(recipe.load_model().cuda())
    optimizer = recipe.make_optimizer(model)
    scheduler = recipe.make_scheduler(optimizer, recipe.EPOCHS * EPOCH_STEPS)
    data = recipe.load_data()

    step = 0
    if options.resume:
        step = resume(options.resume)

    for epoch in range(step // EPOCH_STEPS, recipe.EPOCHS):
        for batch in itertools.islice(read_epoch(epoch), step % EPOCH_STEPS, None):
            step += 1
            torch.manual_seed(step * recipe.WORLD + recipe.RANK)
            tokens = batch.cuda()
            witness.begins(step, tokens, optimizer)
            model(input_ids=tokens, labels=tokens).loss.backward()
            optimizer.step()
            witness.completes(step)
            scheduler.step()
            optimizer.zero_grad()

            if step % options.save_steps == 0:
                dcp.save(collect_state(step), checkpoint_id=f"output/step-{step}")

    witness.finishes(model)
    dist.destroy_process_group()
