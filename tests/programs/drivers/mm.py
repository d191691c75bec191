"""mmengine's Runner, with the `--resume` of OpenMMLab's projects: a file, or by itself the newest checkpoint."""

import argparse
import os

import torch
from mmengine.model import BaseModel
from mmengine.runner import Runner

import recorder  # noqa: F401  # isort: skip


class Model(BaseModel):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 4))

    def forward(self, features, mode):
        return {"loss": (self.net(features) - features.flip(1)).square().mean()}


parser = argparse.ArgumentParser()
parser.add_argument("--work-dir")
parser.add_argument(
    "--resume", nargs="?", const="auto", help="a checkpoint path; without one, the newest in the work directory"
)
options = parser.parse_args()

os.environ["TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD"] = "1"  # or this version cannot read its own checkpoints
torch.manual_seed(0)
Runner(
    model=Model(),
    work_dir=options.work_dir,
    train_dataloader={
        "dataset": [{"features": torch.sin(torch.arange(4.0) + index)} for index in range(20)],
        "batch_size": 2,
        "sampler": {"type": "DefaultSampler", "shuffle": True},
        "collate_fn": {"type": "default_collate"},
    },
    train_cfg={"by_epoch": True, "max_epochs": 5},
    optim_wrapper={"optimizer": {"type": "AdamW", "lr": 0.01}},
    param_scheduler={"type": "CosineAnnealingLR", "T_max": 5},
    default_hooks={"checkpoint": {"type": "CheckpointHook", "interval": 1, "max_keep_ckpts": 2}},
    randomness={"seed": 0},
    resume=options.resume is not None,
    load_from=None if options.resume == "auto" else options.resume,
).train()
