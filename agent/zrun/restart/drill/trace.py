"""Writes a rank's trace in a drill: one JSON line per step, with its learning rates and digests of all weights.

zrun.drill compares the traces of runs that should be identical. The lines are described in zrun.drill.traces.
"""

import hashlib
import json
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NoReturn

from zrun.core import env
from zrun.core.host.private_files import make_folder, open_append
from zrun.core.ipc.injected_faults import UNTRAINED, Drill
from zrun.core.lenient_json import parse_objects
from zrun.restart.drill.weights import AllWeights
from zrun.restart.models.byte_view import on_cpu, view_of
from zrun.watch.guard import Guard
from zrun.watch.objects.shards import Shard
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import is_capturing
from zrun.watch.steps.training import StepSource, training_of

_DIGEST: Final = "sha256"


class Trace:
    """One rank's trace of one attempt. Each line is a single unbuffered write. The constructor raises OSError.

    The rates and a Session's metrics are collected until their step is complete. Losses have lines of their own,
    because they may arrive later. Before the update that follows the drill's last step, the rank waits to be stopped.
    """

    def __init__(self, drill: Drill, rank: RankContext) -> None:
        self.offset = 0
        """What to add to the rank's step numbers, if the script has resumed in a way that zrun did not see."""
        self._drill = drill
        self._rank = rank
        self._metrics: dict[str, str] = {}
        self._rates: list[str] = []
        self._weights = AllWeights()
        self._weights_guard = Guard("the drill's digest of the weights", rank.warn)
        self._names: dict[str, list[str]] = {}
        self._last_step = drill.last_step
        self._completed = 0
        path = drill.trace(rank.attempt, rank.rank, env.get(env.JOB))
        make_folder(path.parent)
        self._file = open_append(path)
        self._write({"rank": rank.rank, "attempt": rank.attempt, "pid": os.getpid(), "world_size": rank.world_size})

    def record_update(self, optimizer: Any) -> None:
        """Call before each update."""
        if self._drill.steps and self._completed >= self._last_step > 0:
            self._wait_for_stop()
        self._weights.add_optimizer(optimizer)
        rates = [group.get("lr") for group in getattr(optimizer, "param_groups", ())]
        if None not in rates and not is_capturing():
            self._rates.append(" ".join(repr(float(rate)) for rate in rates))

    def record_metrics(self, metrics: Mapping[str, Any]) -> None:
        """Record a Session's metrics of the current step, using `repr` to preserve every bit."""
        self._metrics |= {name: repr(value) for name, value in metrics.items()}

    def record_losses(self, step: int, losses: Mapping[str, float]) -> None:
        """Record the losses of any other script."""
        if losses and not training_of(self._rank).uses_session:
            self._write({"losses_of": step, "losses": {name: repr(value) for name, value in losses.items()}})

    def record_step(self, step: int, batch: str | None, *, session: bool) -> None:
        """Call when a step is complete."""
        if not self._last_step and self._drill.steps:
            self._last_step = step + self._drill.steps - 1
        weights = self._weights_guard.wrap(self._take_weights)(step) or {}
        if step == 1 and self._rank.attempt > 1 and not session and not self._completed:
            self.offset = self._find_in_baseline(weights) - 1
        self._completed = step + self.offset
        line = {
            "step": self._completed,
            "counted": step,
            "batch": batch,
            "session": session,
            "framework": training_of(self._rank).source is StepSource.FRAMEWORK,
            "metrics": self._metrics,
            "rates": self._rates,
            "weights": weights,
        }
        self._metrics = {}
        self._rates = []
        self._write(line)
        if self._drill.steps and self._completed > self._last_step:  # its update was not seen
            self._wait_for_stop()

    def _take_weights(self, step: int) -> dict[str, str]:
        if is_capturing():
            return {}
        unread = len(self._weights.unread)
        models = self._weights.take(search=step + self.offset == self._last_step)
        names = {label: model.names for label, model in models.items() if self._names.get(label) != model.names}
        if names or len(self._weights.unread) > unread:
            self._names |= names
            self._write({"tensors": names, "unread": sorted(self._weights.unread)})
        return {label: f"{model.digest}:{model.prints}" for label, model in models.items()}

    def _find_in_baseline(self, weights: Mapping[str, str]) -> int:
        """Return the first step of the undisturbed run that ended with these trained weights, or else 1."""
        # Labels may differ, because only the first of several optimizers has stepped.
        trained = {digest for label, digest in weights.items() if not label.startswith(UNTRAINED)}
        if trained and self._drill.baseline:
            with suppress(OSError), self._drill.baseline_trace(self._rank.rank).open("rb") as lines:
                for line in parse_objects(lines):
                    if trained.issubset(line.get("weights", {}).values()):
                        return int(line["step"])
        return 1

    def _wait_for_stop(self) -> NoReturn:
        """Leaving the loop would run the rest of the script, such as an upload, on an unfinished model."""
        self._write({"waits": True})
        while True:
            with suppress(KeyboardInterrupt):
                self._rank.progressed()
                time.sleep(0.1)

    def record_final_state(self, step: int, shards: Sequence[Shard], values: Mapping[str, Any]) -> None:
        """Record a digest of each tensor and value that a Session has after `step`."""
        found: dict[str, str] = {}
        for shard in shards:
            host = on_cpu(shard.local)
            found[shard.key] = hashlib.new(_DIGEST, view_of(host)).hexdigest()
        for name, value in values.items():
            text = json.dumps(value, sort_keys=True, default=repr)
            found[f"{name} (values)"] = hashlib.new(_DIGEST, text.encode()).hexdigest()
        self._write({"ended": step, "state": found})

    def _write(self, line: dict[str, Any]) -> None:
        text = json.dumps({"at": time.time(), **line}) + "\n"
        try:
            os.write(self._file, text.encode())
        except OSError as error:  # training continues, and the drill reports the missing steps
            self._rank.trace = None
            self._rank.warn(f"this drill's trace cannot be written: {error}")
