"""Saves state of many kinds on a GPU and on the host, restores it, and prints where each tensor is as JSON."""

import json
from pathlib import Path
from unittest import mock

import torch
from torch import nn

from zrun.state.attributes.attribute_state import AttributeState
from zrun.state.attributes.attributes import Attributes, by_class
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState


class Helper:
    def __init__(self):
        self.tensors = {}

    def state_dict(self):
        return self.tensors

    def load_state_dict(self, state):
        self.tensors = state


class Callback:
    def __init__(self, device):
        self.helper = Helper()
        self.created = {}
        self.moved = {"near": torch.zeros(2), "host": torch.zeros(2, device=device)}


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(2))
        self.persistent = nn.Module()
        self.transient = nn.Module()
        self.extra = {}

    def get_extra_state(self):
        return self.extra

    def set_extra_state(self, state):
        self.extra = state


class Script:
    def __init__(self, device):
        self.device = device
        self.model = Model().to(device)
        self.optimizer = torch.optim.Adam(self.model.parameters())
        self.helper = Helper()
        self.callback = Callback(device)
        self.attributes = AttributeState(Attributes(lambda: by_class([self.callback]), [self.model], []))
        self.attributes.epoch_began()
        extras = {"helper": self.helper, "attributes": self.attributes}
        self.state = TrainState(self.model, self.optimizer, extras=extras)

    def holders(self):
        return {
            "group": self.optimizer.param_groups[0],
            "optimizer-wide": self.optimizer.state,
            "per-parameter": self.optimizer.state[self.model.weight],
            "extra state": self.model.extra,
            "buffer": self.model.persistent._buffers,
            "non-persistent buffer": self.model.transient._buffers,
            "extra": self.helper.tensors,
            "callback's helper": self.callback.helper.tensors,
            "new attribute": self.callback.created,
            "moved attribute": self.callback.moved,
        }

    def train(self):
        for name in ("near", "host"):
            self.model.transient.register_buffer(name, None, persistent=False)
        for holder in self.holders().values():
            holder.update(near=torch.rand(2).to(self.device), host=torch.rand(2))

    def describe(self):
        return {
            kind: [[holder[name].device.type, holder[name].tolist()] for name in ("near", "host")]
            for kind, holder in self.holders().items()
        }


def checkpointer(folder, attempt):
    return Checkpointer(
        Path(folder).absolute(), job="j", name="n", attempt=attempt, rank=0, world_size=1, seed=0, warn=print
    )


def round_trip(folder, saved_on, loaded_on):
    before = Script(saved_on)
    before.train()
    saving = checkpointer(folder, 1)
    saving.claim(0)
    saving.save(before.state, Progress(step=1), {})

    after = Script(loaded_on)
    checkpointer(folder, 2).restore(after.state, "auto", {})
    after.attributes.apply(final=True)
    return {"saved": before.describe(), "loaded": after.describe()}


results = {
    "same": round_trip("same", "cuda", "cuda"),
    "to-host": round_trip("to-host", "cuda", "cpu"),
    "to-gpu": round_trip("to-gpu", "cpu", "cuda"),
}
RELEASED_RECORD = {"host/optimizer/model/weight": ["optimizer/model/weight/host"]}
with mock.patch("zrun.state.tensors.placement.record", return_value=RELEASED_RECORD):
    results["released"] = round_trip("released", "cuda", "cuda")
print(json.dumps(results))
