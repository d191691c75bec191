"""`FOLDER STRATEGY...`: converts the state of two ranks, and compares with the engine's own accessors."""

import gc
import os
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
import torch._dynamo
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from tests.e2e.scripts import strategies
from tests.state.forked import fork_ranks
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict, get_state_dict

from zrun.convert.exporting import export_checkpoint
from zrun.convert.importing import import_checkpoint
from zrun.core.errors import CheckpointError
from zrun.core.storage.local import LocalFolder
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState


def checkpointer(folder):
    return Checkpointer(folder, job="j", name="j", attempt=1, rank=dist.get_rank(), world_size=2, seed=0, warn=print)


def state_of(training):
    return TrainState(*map(training.objects.get, ("model", "optimizer", "scheduler")))


def save(folder, train_state):
    checkpoints = checkpointer(folder / "saved")
    checkpoints.claim(0)
    return checkpoints.save(train_state, Progress(2), {}).path


def as_lists(state):
    return {key: tensor.tolist() for key, tensor in state.items()}


def weights(training):
    if isinstance(training, strategies.Torch):
        return as_lists(get_model_state_dict(training.model, options=StateDictOptions(full_state_dict=True)))
    with strategies.import_deepspeed().zero.GatheredParameters(list(training.model.parameters())):
        return as_lists(training.model.module.state_dict())


def miss_one_file():
    real = LocalFolder.open

    def fail(self, name):
        LocalFolder.open = real
        raise FileNotFoundError(name)

    LocalFolder.open = fail


def round_trip(folder, strategy, rank):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2")
    first, source = strategies.build(strategy), folder / f"export-{rank}"
    train_state = state_of(first)
    strategies.train(first, [1, 2])
    assert export_checkpoint(save(folder, train_state), source, "torch").left_out == []
    plain = strategies.Net([])
    plain.load_state_dict(torch.load(source / "model.pt"))
    assert as_lists(plain.state_dict()) == weights(first)
    if strategy == "fsdp2":
        model, optimizer = get_state_dict(first.model, first.optimizer)
        state = {"model": model, "optimizer": optimizer, "scheduler": first.scheduler.state_dict(), "step": 2}
        dcp.save(state, checkpoint_id=(source := folder / "dcp"))
        if rank:
            miss_one_file()
    if rank == 0:
        import_checkpoint(source, folder / "imported", only_model="bf16" in strategy)
    second = strategies.build(strategy)
    checkpointer(folder / "new").restore(state_of(second), str(folder / "imported"), {})
    assert weights(second) == weights(first)
    if "bf16" in strategy:
        master = strategies.import_deepspeed().utils.safe_get_full_fp32_param(second.model.module.conv.weight)
        assert torch.equal(master, plain.conv.weight)
    else:
        assert weights(strategies.train(second, [3, 4])) == weights(strategies.train(first, [3, 4]))


def pipeline(folder, _, rank):
    torch.manual_seed(0)
    whole = torch.nn.Sequential(*(torch.nn.Linear(2, 2) for _ in range(4)))
    stage, out = whole[2 * rank : 2 * rank + 2], folder / f"export-{rank}"
    with pytest.raises(CheckpointError, match="do not form one model"):
        export_checkpoint(save(folder / "unnamed", TrainState(whole[rank])), out, "torch")
    train_state = TrainState(stage, torch.optim.AdamW(stage.parameters()))
    train_state.set_stage(rank, 2)
    assert "optimizer-stage-1-of-2.pt" in export_checkpoint(save(folder, train_state), out, "torch").files
    assert as_lists(torch.load(out / "model.pt")) == as_lists(whole.state_dict())


if __name__ == "__main__":
    strategies.import_deepspeed()
    gc.freeze()  # DeepSpeed collects garbage many times per engine
    failed = False
    for name in sys.argv[2:]:
        place = Path(sys.argv[1], name)
        if any(fork_ranks(2, place, partial(pipeline if name == "pipeline" else round_trip, place, name))):
            failed = True
            print(name, *{path.read_text()[-1500:] for path in place.glob("*.out")}, flush=True)
    sys.exit(failed)
