"""The state of one rank between two steps, verified and ready to be copied. Snapshots and checkpoints share it."""

from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import Any

import torch

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.errors import CheckpointError, message_of
from zrun.formats.checkpoint import start_seed
from zrun.state.components.progress import SESSION_KEY, Progress
from zrun.state.components.replicas import Comparison, Replicas
from zrun.state.components.train_state import TrainState
from zrun.state.tensors.collector import collector_paused
from zrun.state.tensors.small_tensors import encode_with_tensors
from zrun.state.tensors.values import encode
from zrun.watch.objects import devices
from zrun.watch.objects.shards import Shard


@dataclass(frozen=True, slots=True)
class CapturedState:
    """The result of `capture`.

    `shards` are the live tensors, so copy them before training continues. Everything else is already a copy.
    """

    shards: list[Shard]
    values: dict[str, Any]
    progress: Progress
    replica_comparison: Comparison
    frozen_names: frozenset[str]
    """The names of the parameters that require no gradient."""


@dataclass(frozen=True, slots=True)
class HostCopy:
    """Copies of a capture's shards, by index, that stay unchanged while a checkpoint is written from them."""

    tensors: Mapping[int, torch.Tensor]
    wait_for_digests: Callable[[], Mapping[int, str]]
    """Waits for the digests that the copies have already. The writer computes the others."""


@collector_paused()
def capture(
    train_state: TrainState, progress: Progress, replicas: Replicas, aborted: Callable[[], bool]
) -> CapturedState:
    """List this rank's state, wait for its devices, and compare it with the other ranks' replicas. Collective.

    Raises CheckpointError on every rank if the state of any rank cannot be saved or trusted. A device error is raised
    unchanged, because it comes from a kernel of the script.
    """
    shards: list[Shard] = []
    values: dict[str, Any] = {}
    problem = None
    try:
        shards, values = train_state.flatten()
        values["progress"] = encode_progress(progress, train_state.model_device())
        start_seed.add_to(values)
        if progress.session:
            values[SESSION_KEY] = encode(progress.session, SESSION_KEY)
    except ResumeRiskError:
        raise
    except CheckpointError as error:
        problem = str(error)
    except Exception as error:  # from a state_dict() of the script; the other ranks are waiting
        problem = f"{type(error).__name__}: {message_of(error)}"

    accelerators = devices.accelerators(shard.local for shard in shards)
    devices.synchronize(accelerators)
    # Check for an abort only after the wait, because an abort also ends that wait, with collectives unfinished.
    if accelerators:
        failure = "a communicator was aborted" if aborted() else devices.communicator_failure(accelerators)
        if failure:
            problem = f"{failure}, so the state on the device may be incomplete"

    parameters = train_state.parameters()
    # This exchange also raises on every rank if any rank has a `problem`.
    comparison = replicas.compare(shards, parameters, problem)
    frozen = frozenset(name for name, parameter in parameters.items() if not parameter.requires_grad)
    return CapturedState(shards, values, replace(progress, cursor=deepcopy(progress.cursor)), comparison, frozen)


def encode_progress(progress: Progress, model_device: torch.device) -> Any:
    """The part of `progress` that is stored per rank."""
    run_state, records = encode_with_tensors(progress.run_state, "run.state", model_device)
    encoded = {"run_state": run_state, "quarantined": encode(progress.quarantined, "progress/quarantined")}
    return encoded | {"tensors": records} if records else encoded
