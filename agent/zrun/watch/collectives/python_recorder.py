"""Writes each collective that the rank enters or leaves to its heartbeat. That costs about 15 µs per call.

Every collective is a c10d operator in torch's dispatcher. The recorder registers a kernel for each at the key
BackendSelect, which lies below autograd and above every backend. That kernel records the entry, passes the call on, and
keeps the Work that the backend returns.

To see when the rank has left a collective, the Works are checked at the next collective, at the end of a step, and
every 50 ms unless another thread holds the GIL. Each group has its own queue, so a collective that stays pending does
not hold up those of other groups. An error disables the recorder, and never reaches the script.

A collective is in the *background* if another thread than the training's has called it, as an asynchronous save does.
The main thread and autograd's threads always belong to the training.
"""

import os
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

import torch
from torch import library as operators_of_torch

from zrun.core.diagnosis.script_errors import calls_script
from zrun.core.guard import Guard
from zrun.core.hooks import dynamo
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.group_position import POINT_TO_POINT
from zrun.core.ipc.heartbeat import OP_CODE, OPS
from zrun.watch.collectives.group_codes import GroupCodes, codes_of
from zrun.watch.collectives.operator_arguments import OperatorSignature, accelerator_of, bytes_in
from zrun.watch.collectives.operators import OPERATORS
from zrun.watch.collectives.pending import PendingCollective, never_reports_completion
from zrun.watch.device.markers import Markers
from zrun.watch.rank.context import RankContext


class Recorder:
    """Registers the recording kernels and tracks this rank's pending collectives.

    `_enter` queues a collective before the backend gets it, `_on_return` adds its Work, and `_leave` removes it once it
    is over.
    """

    def __init__(self, patches: Patches, rank: RankContext) -> None:
        from torch._C._distributed_c10d import ProcessGroup, Work

        self._inherited: list[object] = []
        """In a forked child, the parent's pending collectives and markers. They are kept only to never be freed."""
        self._reset(rank)
        self._guard = Guard("collective recorder", self._disable)
        # The dispatcher passes groups and Works as boxed script objects. `unbox` returns the ordinary Python object.
        self._unbox_group = ProcessGroup.unbox
        self._unbox_work = Work.unbox
        self._group_codes: dict[str, GroupCodes] = {}
        """By group name, the numbers that stand for the group in the heartbeat."""

        key = torch._C.DispatchKey.BackendSelect  # noqa: SLF001
        self._lower_keys = torch._C._dispatch_keyset_full_after(key)  # noqa: SLF001
        """The dispatch keys after BackendSelect. Passing a call on with only these avoids entering the kernel again."""
        library: Any = operators_of_torch.Library("c10d", "IMPL")  # type: ignore[no-untyped-call]
        self._library = library  # freeing it would unregister the kernels
        for name, heartbeat_name in OPERATORS.items():
            if patches.uses(f"ops.c10d.{name}"):
                kernel = dynamo.hide_from_compiler(
                    self._kernel(getattr(torch.ops.c10d, name).default, OP_CODE[heartbeat_name])
                )
                library.impl(name, kernel, "BackendSelect", with_keyset=True)

    def begin(self, rank: RankContext) -> None:
        """Record for a new RankContext, as after a fork, or start afresh for the same one."""
        if self._pid != os.getpid():  # freeing a parent's Work would wait for threads that a fork does not have
            self._inherited.append((self._pending, self.markers))
        self._reset(rank)

    def _reset(self, rank: RankContext) -> None:
        self._rank = rank
        self._pid: int = os.getpid()
        self._main_thread = threading.main_thread().ident
        self.markers = Markers()
        """Follows the collectives on a device, which the host only enqueues."""
        self._pending: dict[tuple[int, bool], deque[PendingCollective]] = {}
        """The pending collectives, by group and by whether they are point-to-point. No queue is empty."""
        self._never_reports: dict[tuple[int, int], bool] = {}
        """By operator and group, whether the Work is of a kind that never reports its completion."""
        # Shared by the main thread, the autograd threads and the watcher.
        self._lock = threading.Lock()

    def _kernel(self, operator: Any, op: int) -> Callable[..., Any]:
        """Return the kernel for one c10d operator, whose number in the heartbeat is `op`."""
        signature = OperatorSignature(operator)
        redispatch = operator.redispatch
        lower_keys = self._lower_keys
        guard = self._guard

        @calls_script
        def kernel(keys: Any, *arguments: Any, **kwargs: Any) -> Any:
            collective = result = None
            if not guard.disabled:
                with guard:
                    group = self._unbox_group(signature.argument(signature.group_index, arguments, kwargs))
                    tensors = arguments[: signature.group_index]
                    # An operator that has no argument for this counts as asynchronous.
                    is_async = True
                    if signature.async_index is not None:
                        is_async = signature.argument(signature.async_index, arguments, kwargs)
                    collective = self._enter(op, group, tensors, blocking=is_async is False)

            try:
                # `keys` is the call's set of dispatch keys. Keeping only the lower ones leads to the backend.
                result = redispatch(keys & lower_keys, *arguments, **kwargs)
            finally:
                if collective is not None:
                    with guard:
                        # An operator returns its Work alone, or after its outputs.
                        work = result[-1] if isinstance(result, tuple | list) and result else result
                        self._on_return(collective, work)
            return result

        return kernel

    def _enter(self, op: int, group: Any, tensors: tuple[Any, ...], *, blocking: bool) -> PendingCollective | None:
        """Record the start of a collective. Return None if nothing is recorded, as in a forked child."""
        heartbeat = self._rank.heartbeat
        if heartbeat is None:
            return None

        name = group.group_name
        codes = self._group_codes.get(name)
        if codes is None:
            codes = self._group_codes[name] = codes_of(group)

        # `tensors` are the operator's arguments before its group. Each is a tensor or a nested list of tensors.
        size = bytes_in(tensors[0])
        device = accelerator_of(tensors[0]) or accelerator_of(tensors[1:])  # gather has outputs only on its root
        if device is not None and group._get_backend_name() == "gloo":  # noqa: SLF001 - gloo always runs on the host
            device = None

        on_device = device is not None
        in_background = threading.get_ident() != self._main_thread and not self._serves_training()
        group_code = codes.host_thread if in_background and not on_device else codes.usual
        is_point_to_point = OPS[op] in POINT_TO_POINT
        # Markers count the collectives of a whole group, and a send or receive involves only two of its ranks.
        if not is_point_to_point:
            self.markers.enqueue(group_code, op, size, device, in_background=in_background)

        with self._lock:
            # First remove the earlier collectives that are over.
            self._leave(at_boundary=not in_background)
            # A collective on a device is only enqueued, so even a synchronous call does not block the host.
            sequence = heartbeat.enter_collective(
                op, group_code, size, blocking=blocking and not on_device, in_background=in_background
            )
            collective = PendingCollective(sequence, op, group_code, on_device=on_device)
            self._pending.setdefault((group_code, is_point_to_point), deque()).append(collective)
        return collective

    def _serves_training(self) -> bool:
        """Return whether this thread takes the training's steps, or runs a backward pass."""
        training = self._rank.training
        is_in_backward = torch._C._current_graph_task_id() != -1  # noqa: SLF001 - no public name
        return is_in_backward or (training is not None and training.in_training_thread())

    def _on_return(self, collective: PendingCollective, work: Any) -> None:
        """Record that the backend has returned. `work` is None if it returned no Work or raised."""
        # The markers follow a collective on a device. Holding its Work would only keep its tensors allocated.
        work = None if work is None or collective.on_device else self._unbox_work(work)
        if work is not None:  # a synchronous call may return a boxed null Work
            kind = (collective.op, collective.group)
            if kind not in self._never_reports:
                self._never_reports[kind] = never_reports_completion(work)
            collective.never_reports = self._never_reports[kind]
        collective.work = work
        collective.returned = True
        # Without a Work to wait for, the rank has left the collective now.
        if work is None:
            self.poll(at_boundary=False)

    def _leave(self, *, at_boundary: bool) -> None:
        """Mark completed collectives as left, up to the first pending one of each group. The caller holds the lock.

        `at_boundary` says that the rank has reached its next collective, or the end of a step or phase. A Work that
        never reports its completion, such as that of gloo's reduce-scatter, then counts as completed.
        """
        heartbeat = self._rank.heartbeat
        if heartbeat is None:
            return
        for key, queue in list(self._pending.items()):
            while queue and queue[0].is_over(at_boundary=at_boundary):
                completed = queue.popleft()
                heartbeat.leave_collective(completed.sequence)
            if not queue:
                del self._pending[key]

    def poll(self, at_boundary: bool) -> None:
        """Check for completed collectives, unless another thread is already doing so."""
        with self._guard:
            if self._pending and self._lock.acquire(blocking=False):
                try:
                    self._leave(at_boundary=at_boundary)
                    # The heartbeat holds only the latest collectives, but a hang may be in a much older one.
                    if self._pending and self._rank.heartbeat is not None:
                        self._rank.heartbeat.show_oldest(queue[0].sequence for queue in self._pending.values())
                finally:
                    self._lock.release()

    def _disable(self, warning: str) -> None:
        with self._lock:
            self._pending.clear()
            if self._rank.heartbeat is not None:
                self._rank.heartbeat.stop_recording()
        self._rank.warn(warning)
