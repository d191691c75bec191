"""Saves and restores the state of a DistributedDataParallel wrapper: bucket order and communication hooks."""

from functools import partial
from typing import Any

from torch.nn.parallel import DistributedDataParallel

from zrun.core.errors import CheckpointError
from zrun.restart.models import comm_hooks
from zrun.state.components.ddp_buckets import order_of
from zrun.state.tensors import placement
from zrun.state.tensors.reader import CheckpointReader
from zrun.state.tensors.values import decode, flatten_into
from zrun.watch.objects.shards import Shard


class DdpState:
    """The state of one DDP, named by its location (`model/`, `model:g/body`). Create it before the first backward."""

    def __init__(self, name: str, ddp: DistributedDataParallel) -> None:
        self.name = name
        self._ddp = ddp
        self._bucket_order = order_of(ddp)

    def inexact_resume_reasons(self) -> list[str]:
        """Return the reasons, known before training, why a resume cannot be exact."""
        reasons = [self._bucket_order.obstacle()]
        unknown = comm_hooks.unknown_state(self._ddp)
        if unknown is not None:
            reasons.append(
                f"the communication hook's {unknown} is not saved because it has no state_dict() and load_state_dict()"
            )
        return [text for text in reasons if text]

    def save(self, shards: list[Shard], values: dict[str, Any]) -> None:
        # DDP lays out its buckets in the order in which the gradients have arrived in a backward pass.
        arrival_order = self._bucket_order.state()
        if arrival_order is not None:
            values[f"arrival/{self.name}"] = arrival_order
        for index, state in enumerate(comm_hooks.list_states(self._ddp)):
            flatten_into(f"hook/{self.name}/{index}", comm_hooks.get_state(state), shards, values)

    def resume(self, source: CheckpointReader) -> list[str]:
        """Restore the buckets, then the hook state, and return warnings. All ranks must call this after loading.

        The order matters because rebuilding the buckets runs the hook.
        """
        problem = self._bucket_order.resume(source.values.get(f"arrival/{self.name}"))
        warnings = [problem] if problem else []

        # A forward pass without gradients before the resume, such as Lightning's sanity check, makes DDP omit its next
        # broadcast of the buffers. Each rank would then go on from its own copy in the snapshot.
        self._ddp.require_forward_param_sync = True

        for index, state in enumerate(comm_hooks.list_states(self._ddp)):
            key = f"hook/{self.name}/{index}"
            kind = type(state).__qualname__
            saved = source.values.get(key)
            if saved is None:
                warnings.append(f"the checkpoint has no state for the communication hook ({kind}), so it is reset")
                continue

            if not source.same_world:
                warnings.append(f"{kind}: per-rank gradient residuals cannot be restored at another world size")
            try:
                hook_state = decode(saved, partial(placement.read, source))
                comm_hooks.restore(state, hook_state, same_world=source.same_world)
            except CheckpointError as error:
                warnings.append(f"{kind} is reset: {error}")
        return warnings
