"""Writes a rank's trace in a drill: a record of each step, and digests of the state around each update.

A *drill* (`zrun drill`) tests whether a job resumes exactly. It runs the job undisturbed, as the *baseline*, and again
with injected faults, and compares the traces. A trace has JSON lines, of which these are the usual ones:

    {"before": 7, "state": {...}}                   record_update, before each optimizer's update in step 7
    {"losses_of": 7, "losses": {"loss": "0.25"}}    record_losses
    {"step": 7, "parts": {...}, "state": {...}}     record_step, once the step is complete

zrun.drill.traces reads them. No tensor is read while a CUDA graph is being captured (`is_capturing`), because a wait
for the device would break the capture.
"""

import hashlib
import json
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NoReturn

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.ipc.injected_faults import UNTRAINED, Drill
from zrun.core.lenient_json import parse_objects
from zrun.formats.step_records import Part, StepRecord, StepWriter
from zrun.restart.drill.updates import StepUpdates
from zrun.restart.drill.weights import AllWeights, ModelDigest, digest_parameters
from zrun.restart.models.byte_view import on_cpu, view_of
from zrun.watch.objects.shards import Shard
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import OptimizerSteps, is_capturing, optimizer_steps_of
from zrun.watch.steps.training import StepSource, training_of

_DIGEST: Final = "sha256"


class Trace:
    """One rank's trace of one attempt. The constructor raises OSError.

    The rates and a Session's metrics are collected until their step is complete. Losses have lines of their own,
    because they may arrive later.

    A drill is limited to `drill.steps` steps, unless that is 0. Before a further update, the rank waits to be stopped.
    """

    def __init__(self, drill: Drill, rank: RankContext) -> None:
        self.step_offset = 0
        """What to add to the rank's step numbers, if the script has resumed in a way that zrun did not see."""
        self._drill = drill
        self._rank = rank

        # What the current step has collected so far.
        self._metrics: dict[str, str] = {}
        self._rates: list[str] = []
        """For each update, the learning rates of its parameter groups, as in "0.1 0.01"."""
        self._updates = StepUpdates()

        self._weights = AllWeights()
        self._weights_guard = Guard("the drill's digest of the weights", rank.warn)
        self._state_guard = Guard("the drill's digest of the state before an update", rank.warn)
        self._tensor_names: dict[str, list[str]] = {}
        """By model, the names of its tensors that the trace already has."""
        self._unreadable_count = 0
        """How many unreadable tensors and modules the trace has named."""

        self._final_step = drill.last_step
        """The step after which the drill ends. If it is 0, `record_step` derives it from the first step."""
        self._completed_step = 0
        self._writer = StepWriter(drill.trace_file(rank.attempt, rank.rank, env.get(env.JOB)))
        self._writer.write({"pid": os.getpid(), "world_size": rank.world_size})

    def record_update(self, optimizer: Any) -> None:
        """Record the state and the learning rates before an `optimizer.step()`, unless that call does not train."""
        has_done_final_step = self._final_step > 0 and self._completed_step >= self._final_step
        if self._drill.steps and has_done_final_step:
            self._wait_for_stop()
        optimizer_steps = optimizer_steps_of(self._rank)
        if not optimizer_steps.is_real_update:
            return

        self._weights.add_optimizer(optimizer)
        self._state_guard.wrap(self._record_state)(optimizer, optimizer_steps)
        rates = [group.get("lr") for group in getattr(optimizer, "param_groups", ())]
        # A custom optimizer may have no "lr". The trace then has no rates for this update.
        if None not in rates and not is_capturing():
            self._rates.append(" ".join(repr(float(rate)) for rate in rates))

    def _record_state(self, optimizer: Any, optimizer_steps: OptimizerSteps) -> None:
        state = self._updates.add(optimizer, optimizer_steps, self._weights)
        if state is not None:
            self._write({"before": training_of(self._rank).step + 1, "state": state})

    def record_metrics(self, metrics: Mapping[str, Any]) -> None:
        """Record a Session's metrics of the current step, using `repr` to preserve every bit."""
        self._metrics |= {name: repr(value) for name, value in metrics.items()}

    def record_losses(self, step: int, losses: Mapping[str, float]) -> None:
        """Record the losses of a script without a Session. A Session's losses are among its metrics."""
        if losses and not training_of(self._rank).uses_session:
            self._write({"losses_of": step, "losses": {name: repr(value) for name, value in losses.items()}})

    def record_step(self, step: int, batch: str | None, *, session: bool) -> None:
        """Write the line of a completed step. `session` says whether a Session runs the loop."""
        # A drill of 20 steps that begins with step 101 ends after step 120.
        if not self._final_step and self._drill.steps:
            self._final_step = step + self._drill.steps - 1

        models = self._weights_guard.wrap(self._digest_models)(step) or {}
        # `prints` has two characters for each tensor, by which a comparison names the tensor that differs.
        weights = {label: f"{model.digest}:{model.prints}" for label, model in models.items()}

        # A restarted script may have loaded its checkpoint unseen. A Session cannot, because zrun restores it.
        counts_from_start_again = step == 1 and self._rank.attempt > 1 and not self._completed_step
        if counts_from_start_again and not session:
            self.step_offset = self._offset_after_unseen_resume(weights)
        self._completed_step = step + self.step_offset

        # A step may have several updates, as in a GAN, and an attempt's first step may lack the earlier ones. So their
        # labels count back from the last: "", "of update -1", "of update -2".
        rates_by_update = {}
        for position, rates in enumerate(reversed(self._rates)):
            update_label = f"of update -{position}" if position else ""
            rates_by_update[update_label] = rates

        # The record becomes the line's "step" and "parts", and `details` its other keys.
        record = StepRecord(self._completed_step)
        record.add(
            {
                Part.SAMPLES: {} if batch is None else {"": batch},
                Part.RATES: rates_by_update,
                Part.LOSSES: {name: value for name, value in self._metrics.items() if "loss" in name.lower()},
                Part.WEIGHTS: weights,
            }
        )

        optimizer_digests = self._state_guard.wrap(self._updates.digest_optimizers)() if models else None
        details = {
            "counted": step,  # without the offset
            "session": session,
            "framework": training_of(self._rank).source is StepSource.FRAMEWORK,
            "metrics": {name: value for name, value in self._metrics.items() if "loss" not in name.lower()},
            "state": digest_parameters(models.values()) | (optimizer_digests or {}),
        }

        self._metrics = {}
        self._rates = []
        self._updates = StepUpdates()
        self._write(record.to_line() | details)

        # Usually `record_update` stops the rank before a step beyond the last. But zrun may have missed the update.
        if self._drill.steps and self._completed_step > self._final_step:
            self._wait_for_stop()

    def _digest_models(self, step: int) -> dict[str, ModelDigest]:
        """Return the digests of all models, and write the names of their tensors to the trace if those are new."""
        if is_capturing():
            return {}
        # The search for newly created models is slow, so it is forced only at the last step.
        models = self._weights.take(search=step + self.step_offset == self._final_step)
        names = {label: model.names for label, model in models.items() if self._tensor_names.get(label) != model.names}
        if names or len(self._weights.unreadable_names) > self._unreadable_count:
            self._unreadable_count = len(self._weights.unreadable_names)
            self._tensor_names |= names
            self._write({"tensors": names, "unread": sorted(self._weights.unreadable_names)})
        return models

    def _offset_after_unseen_resume(self, weights: Mapping[str, str]) -> int:
        """Return how many steps really came before a restart's "step 1", which has ended with these `weights`.

        The script may have loaded a checkpoint without zrun seeing it. If the baseline had these weights after step 41,
        the answer is 40. If it never had them, the answer is 0.
        """
        # Compare only the digests. The models' labels may differ while some of several optimizers have not stepped.
        trained = {digest for label, digest in weights.items() if not label.startswith(UNTRAINED)}
        if trained and self._drill.baseline:
            with suppress(OSError), self._drill.baseline_trace(self._rank.rank).open("rb") as lines:
                for line in parse_objects(lines):
                    if trained.issubset(line.get("parts", {}).get(Part.WEIGHTS, {}).values()):
                        return int(line["step"]) - 1
        return 0

    def _wait_for_stop(self) -> NoReturn:
        """Wait until the drill stops this rank.

        Leaving the loop would run the rest of the script, such as an upload, on an unfinished model.
        """
        self._write({"waits": True})
        while True:
            with suppress(KeyboardInterrupt):
                # Report progress, so that the wait is not taken for a hang.
                self._rank.report_progress()
                time.sleep(0.1)

    def record_final_state(self, step: int, shards: Sequence[Shard], values: Mapping[str, Any]) -> None:
        """Record a digest of each tensor and value that a Session has after `step`."""
        digests: dict[str, str] = {}
        for shard in shards:
            host = on_cpu(shard.local)
            digests[shard.key] = hashlib.new(_DIGEST, view_of(host)).hexdigest()
        for name, value in values.items():
            text = json.dumps(value, sort_keys=True, default=repr)
            digests[f"{name} (values)"] = hashlib.new(_DIGEST, text.encode()).hexdigest()
        self._write({"ended": step, "state": digests})

    def _write(self, line: dict[str, Any]) -> None:
        try:
            self._writer.write({"at": time.time(), **line})
        except OSError as error:  # training continues, and the drill reports the missing steps
            self._rank.drill_tracer = None
            self._rank.warn(f"this drill's trace cannot be written: {error}")
