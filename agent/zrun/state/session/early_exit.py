"""Keeps the state of a Session whose script leaves the loop early, as for early stopping.

The state is copied to host memory when the loop is left, because the script may then change or free it. It is written
once the script has ended with 0, so the write delays none of its collectives, and takes no room from its own saves.

    the script leaves by                                the copy is made
    `break` or `return`                                 at once
    the same, but still holds the loop's iterator       at the end of the `with` block, or else of the script
    `sys.exit(0)`                                       likewise
    an exception that it catches inside the block       at the end of the block
    any other exception, or a stop                      never
"""

import gc
import inspect
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable
from types import TracebackType
from typing import Any, Final

from zrun.core import env
from zrun.core.errors import CheckpointError, message_of
from zrun.core.guard import Guard
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Phase, RankMemory
from zrun.formats.checkpoint import start_seed
from zrun.restart.script_saves.final_weights import FinalWeights
from zrun.state.components.progress import SESSION_KEY, Progress
from zrun.state.components.train_state import TrainState
from zrun.state.components.verified_state import encode_progress
from zrun.state.disk.write_errors import explain_error
from zrun.state.node import this_node
from zrun.state.saves.saving import CheckpointManager
from zrun.state.session.finite_weights import judge_weights
from zrun.state.snapshot import final_parts
from zrun.state.snapshot.final_parts import FinalPart, IncompleteStateError, PartWriter
from zrun.state.tensors import allowance
from zrun.state.tensors.staging import StagingBuffers, cores_per_rank, staging_limit
from zrun.state.tensors.values import encode
from zrun.watch.errors.phases import in_phase
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.script_handlers import script_owns_exit
from zrun.watch.script_hooks import script_hooks_of
from zrun.watch.steps.training import training_of

_ADVICE: Final = "call run.save() on every rank after the loop"


class EarlyExit:
    """One rank's side. It holds the script's objects only weakly, so they are freed as they would be without it."""

    def __init__(self, context: RankContext) -> None:
        self._context = context
        self._guard = Guard("storing the state in which the loop was left", context.warn)
        self._is_open = False
        """The loop has begun, and its last state is neither saved nor copied nor given up."""
        self._is_closed_by_exception = False
        self._part: FinalPart | None = None

    def loop_began(
        self,
        checkpoints: CheckpointManager,
        train_state: TrainState,
        read_progress: Callable[[], Progress],
        nan_placeholders: set[str],
    ) -> None:
        """`read_progress` must be a bound method."""
        if self._context.event_writer is None:  # nobody would tell of the script's end
            return
        self._checkpoints = checkpoints
        self._state = weakref.ref(train_state)
        self._read_progress = weakref.WeakMethod(read_progress)
        self._nan_placeholders = nan_placeholders
        self._thread = threading.get_ident()
        self._is_open = True
        script_hooks_of(self._context).success_callbacks.append(self._script_succeeded)

    def cancel(self) -> None:
        """The loop has run to its end, has failed, or its state is being saved in the ordinary way."""
        self._is_open = False
        if self._part is not None:
            self._release()

    def iterator_closed(self) -> None:
        # The garbage collector may close an iterator on any thread, and so does Python's exit.
        if not self._is_open or self._context.has_script_ended or threading.get_ident() != self._thread:
            return
        with self._guard:
            # After an error, the device may never answer, and the restart must not wait for a copy.
            self._is_closed_by_exception = _is_exception_passing()
            if not self._is_closed_by_exception:
                self.copy()

    def copy(self) -> None:
        """Copy the state, unless that is done or needless."""
        was_open = self._is_open
        self._is_open = False
        if was_open and self._may_store():
            with self._guard, in_phase(self._context, Phase.SAVE):
                self._copy()

    def _may_store(self) -> bool:
        """After a stop, the job goes on from the ordinary saves."""
        training = training_of(self._context)
        is_stopping = training.has_stopped or training.stop_handler.requested() or script_owns_exit(self._context)
        return not (is_stopping or self._context.is_forked_child)

    def _copy(self) -> None:
        train_state = self._state()
        read_progress = self._read_progress()
        if train_state is None or read_progress is None:
            return
        progress = read_progress()
        if not progress.step or progress.step == self._checkpoints.saved_step:
            return
        if self._checkpoints.unshared:
            if self._context.rank == 0:
                self._warn(f"the nodes do not share the checkpoint directory; {_ADVICE}")
            return

        origin = self._checkpoints.describe_origin()
        self._buffers = StagingBuffers(cores_per_rank(origin.world_size))
        header: dict[str, Any] = {**origin.header(progress, {})}
        if judge_weights(train_state, self._nan_placeholders) is False:
            self._part = FinalPart(header, refusal="the weights are not finite")
            return
        try:
            self._part = self._copy_part(train_state, progress, header)
        except Exception as error:  # also from a state_dict() of the script; the other ranks' parts must be removed
            self._part = FinalPart(header, refusal=f"{message_of(error)}; {_ADVICE}")
        else:
            self._context.pollers.append(self._watch_budget)

    def _copy_part(self, train_state: TrainState, progress: Progress, header: dict[str, Any]) -> FinalPart:
        shards, values = train_state.flatten()
        values["progress"] = encode_progress(progress, train_state.model_device())
        start_seed.add_to(values)
        values[SESSION_KEY] = encode(progress.session, SESSION_KEY)

        compared_step, earlier = self._checkpoints.last_comparison()
        # Weights that were equal after some training, or that are not trained, are likely to be equal still.
        parameters = train_state.parameters()
        steady = {name for name, parameter in parameters.items() if compared_step or not parameter.requires_grad}
        chosen = final_parts.choose_shards(shards, header["rank"], earlier, steady)

        self._checkpoints.release_buffers()
        # The ranks cannot add up their sizes, so each assumes that its neighbours need as much.
        node_bytes = sum(shards[index].bytes for index in chosen) * len(this_node(header["world_size"]).ranks)
        if node_bytes > staging_limit():
            raise CheckpointError("there is too little host memory for a copy")
        return final_parts.copy_part(header | {"values": values}, shards, chosen, self._buffers)

    def _watch_budget(self, _at_boundary: bool) -> None:
        """A poller that gives the copy up if the rest of the script needs the memory."""
        part = self._part
        if part is None or self._context.has_script_ended:
            return
        allowance.report_staged(part.bytes)  # the end of the Session has reported 0, for its own buffers
        if allowance.is_wanted_back(RankMemory.STAGING):
            self._release()
            self._part = FinalPart(part.header, refusal=f"the script has needed the memory of the copy; {_ADVICE}")

    def _release(self) -> None:
        self._context.remove_poller(self._watch_budget)
        self._part = None
        self._buffers.release()

    def _script_succeeded(self, error: BaseException | None) -> None:
        """`error` is the SystemExit of `sys.exit(0)`, if the script has ended that way."""
        # A script that has caught an exception of its loop may have done anything to the state since.
        if error is not None or not self._is_closed_by_exception:
            self.copy()
        part = self._part
        if part is not None and self._may_store():
            self._write(part)
        self.cancel()

    def _write(self, part: FinalPart) -> None:
        context = self._context
        checkpoints = self._checkpoints
        step = part.header["step"]
        final_weights = context.part(FinalWeights)
        final_weights.loop_ended()
        final_weights.expect_failure()

        began_at = time.monotonic()
        try:
            writer = PartWriter(checkpoints.directory, env.get(env.NAME), part)
            checkpoint = writer.write(checkpoints.default_milestones)
        except IncompleteStateError as error:
            self._warn(str(error))
        except (OSError, CheckpointError) as error:
            failure = explain_error(error, checkpoints.directory) if isinstance(error, OSError) else error
            checkpoints.report_failure(step, failure)
            if not part.refusal:
                final_weights.last_save_ended(step, failure)
        else:
            if checkpoint is not None and checkpoint.manifest is not None:
                context.note(
                    RankEventKind.CHECKPOINT,
                    step=step,
                    batch=checkpoint.manifest.batch,
                    path=str(checkpoint.path),
                    bytes=checkpoint.manifest.bytes,
                    seconds=time.monotonic() - began_at,
                )

    def _warn(self, reason: str) -> None:
        self._context.warn(f"the state in which the loop was left is not stored: {reason}")


def _is_exception_passing() -> bool:
    """Whether an exception, and not a `break` or a `return`, is closing the loop's iterator.

    Python hides that exception from the iterator. But its traceback already refers to the frame with the loop.
    """
    # This frame is left out, because it would keep itself and so the script's variables alive.
    callers = [frame for frame, _ in traceback.walk_stack(sys._getframe(1))]  # noqa: SLF001
    # The loop's generator has the traceback of the GeneratorExit, and so has any generator that wraps it.
    outside = [frame for frame in callers if not frame.f_code.co_flags & inspect.CO_GENERATOR]
    return any(isinstance(holder, TracebackType) for holder in gc.get_referrers(*outside))
