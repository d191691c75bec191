"""Copies state and metrics off the test device while the host runs ahead. Prints the observations as JSON."""

import json
from unittest.mock import Mock

import torch
from tests.device.accelerator import DEVICE, busy

from zrun.core.errors import CheckpointError
from zrun.core.hooks.dynamo import wrap_with_observer
from zrun.core.ipc.settings import RankSettings
from zrun.integrations.logged import LoggedValues
from zrun.restart.models.checksums import checksums
from zrun.state.components.progress import Progress
from zrun.state.components.replicas import Replicas
from zrun.state.components.train_state import TrainState
from zrun.state.components.verified_state import capture
from zrun.state.tensors.staging import StagingBuffers
from zrun.watch.objects.shards import Shard
from zrun.watch.rank.consensus import Consensus
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.metrics import recorder_of
from zrun.watch.rank.reports import Reports

module = torch.get_device_module(DEVICE.type)


def captured(model, *, aborted):
    return capture(TrainState(model), Progress(), Replicas(Consensus(0, 1), print), lambda: aborted)


def staged_on_a_side_stream():
    with module.stream(module.Stream()):
        weights = torch.zeros(17 << 20, device=DEVICE)  # large enough for a host copy to use threads
        busy(0.5)
        weights.add_(1)
        staged = StagingBuffers(cores=4).copy({0: Shard.from_whole_tensor("weights", weights)})[0]
    return [staged.min().item(), staged.max().item()]


def staged_after_leaving_a_side_stream():
    model = torch.nn.ParameterList([torch.zeros(2)]).to(DEVICE)
    with module.stream(module.Stream()):
        busy(0.3)
        model[0].data.add_(1)
    return StagingBuffers().copy({0: captured(model, aborted=False).shards[0]})[0].tolist()


def after_an_abort():
    try:
        captured(torch.nn.Linear(2, 2).to(DEVICE), aborted=True)
    except CheckpointError as error:
        return str(error)
    return "captured"


def device_and_host_checksums():
    tensors = [torch.randn(300, 77).t(), torch.randn(9001).bfloat16(), torch.tensor(2.0)]
    return [checksums([tensor.to(DEVICE) for tensor in tensors]), checksums(tensors)]


def reported():
    delivered = []
    reports = Reports(lambda step, values: delivered.append([step, values]))
    loss = torch.ones((), device=DEVICE)
    busy(2.0)
    for step in (1, 2):
        reports.add(step, {"loss": loss, "lr": 0.5})
        reports.flush(wait=False)
        loss.add_(1)
    early = list(delivered)
    reports.flush(wait=True)
    return [early, delivered]


def framework_loss():
    rank, patches = RankContext(0, 1, 1, RankSettings(), heartbeat=Mock(completed_step=int)), Mock()
    values = LoggedValues(patches, rank)
    values.watch_steps("training_step", int)
    _, observer = patches.observe.call_args.args
    loss = torch.tensor(float("nan")).to(DEVICE)
    busy(2.0)
    wrap_with_observer(lambda _: loss, observer, guard=values.observers.guard)(6)
    early = recorder_of(rank).finite_loss()
    values.finish()
    return [early, recorder_of(rank).finite_loss()]


CASES = (
    staged_on_a_side_stream,
    staged_after_leaving_a_side_stream,
    after_an_abort,
    device_and_host_checksums,
    reported,
    framework_loss,
)
print(json.dumps({case.__name__: case() for case in CASES}))
