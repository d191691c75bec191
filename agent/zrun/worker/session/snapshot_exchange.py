"""The collective before each snapshot, in which all ranks learn whether to take it and how the previous one went."""

import time
from typing import NamedTuple

from zrun.state.consensus import Consensus
from zrun.state.snapshot.save import Snapshots
from zrun.worker.session.snapshot_cadence import Measurements


class Readiness(NamedTuple):
    """Equal on all ranks. `slot_lent`: a save is still writing from the slot that some rank would overwrite."""

    ready: bool
    slot_lent: bool
    measured: Measurements


class SnapshotExchange:
    """Times this rank's steps and copies. `node_ranks` is the number of ranks on its node."""

    def __init__(self, consensus: Consensus, node_ranks: int, resumed: int) -> None:
        self._consensus, self._node_ranks = consensus, node_ranks
        self._copy_s = self._exchange_s = 0.0
        self._last_step, self._last_time = resumed, time.perf_counter()

    def copied(self, step: int, started: float) -> None:
        self._last_step, self._last_time = step, time.perf_counter()
        self._copy_s = self._last_time - started

    def meet(
        self, snapshots: Snapshots, step: int, *, accumulating: bool, tracking: bool, device_s: float
    ) -> Readiness:
        """`device_s`: the cost of an overlapped snapshot, as measured on the device."""
        started = time.perf_counter()
        busy, previous = snapshots.sealing, snapshots.pending
        lent_newer, lent_older = snapshots.lent()
        own = {
            "lent_newer": lent_newer,
            "lent_older": lent_older,
            "not_ready": accumulating or busy,
            "unsealed": previous is None or not previous.sealed,
            "tracking": tracking,
            "step_s": (started - self._last_time) / max(1, step - self._last_step),
            "copy_s": self._copy_s - previous.setup_s + previous.contended_s if previous is not None else 0.0,
            "device_s": device_s,
            "overlapped_s": previous.overlapped_s if previous is not None else 0.0,
            "torn": previous is not None and previous.torn,
            "bytes": previous.bytes * self._node_ranks if previous is not None else 0,
            # Negated to get the minimum: only the last rank to arrive measures the collective and no waiting.
            "exchange_s": -self._exchange_s,
        }
        worst = dict(zip(own, self._consensus.largest([*own.values()]), strict=True))
        self._exchange_s = time.perf_counter() - started
        cost_s = None if worst["unsealed"] else max(worst["copy_s"] - worst["exchange_s"], worst["device_s"])
        return Readiness(
            not worst["not_ready"],
            bool(worst["lent_newer" if worst["unsealed"] else "lent_older"]),
            Measurements(
                worst["step_s"],
                cost_s,
                worst["bytes"],
                bool(worst["tracking"]),
                worst["overlapped_s"],
                bool(worst["torn"]),
            ),
        )
