"""Writes a rank's trace in a drill: one JSON line per step, and digests of its state when the Session ends.

zrun.drill compares the traces of runs that should be identical.
"""

import hashlib
import json
import os
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from zrun.core.host.private_files import open_append
from zrun.core.ipc.injected_faults import Drill
from zrun.worker.rank.context import RankContext

if TYPE_CHECKING:
    from zrun.state.tensors.shards import Shard

_DIGEST: Final = "sha256"


class Trace:
    """One rank's trace of one attempt. Each line is a single unbuffered write. The constructor raises OSError."""

    def __init__(self, drill: Drill, rank: RankContext) -> None:
        self._rank = rank
        self._metrics: dict[str, str] = {}
        self._file = open_append(drill.trace(rank.attempt, rank.rank))
        self._write({"rank": rank.rank, "attempt": rank.attempt, "pid": os.getpid(), "world_size": rank.world_size})

    def record_metrics(self, metrics: Mapping[str, Any]) -> None:
        """Record metrics of the current step, using `repr` to preserve every bit."""
        self._metrics |= {name: repr(value) for name, value in metrics.items()}

    def record_step(self, step: int, batch: str | None, *, session: bool) -> None:
        metrics, self._metrics = self._metrics, {}
        self._write({"step": step, "batch": batch, "session": session, "metrics": metrics})

    def record_final_state(self, step: int, shards: "Sequence[Shard]", values: Mapping[str, Any]) -> None:
        """Record a digest of each tensor and value after `step`."""
        from zrun.state.tensors.byte_view import on_cpu, view_of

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
