"""Logs the hang detector's inputs when loaded into a coordinator through PYTHONPATH.

Writes one JSON line for each check that had a new report or emitted an event. core/ipc/rows.py packs the heartbeats.
"""

import base64
import json
import os
import sys
from typing import Any

INTO = os.environ.get("E2E_RECORD_INTO", "")


def record() -> None:
    from zrun.core.ipc.rows import pack_rows
    from zrun.decisions.hang.detector import HangDetector

    plain = HangDetector.check_ranks
    newest: list[Any] = []

    def look(
        self: Any,
        rows: Any,
        now: float,
        ages: Any,
        nodes: Any,
        resumed: Any = None,
        names: Any = None,
        standings: Any = None,
        errors: Any = None,
    ) -> Any:
        learned = self.learned_timings()
        found = plain(self, rows, now, ages, nodes, resumed, names, standings, errors)
        packed = base64.b64encode(pack_rows(list(rows.values()))).decode()
        if found or newest[:1] != [packed]:
            newest[:] = [packed]
            line = {
                "now": round(now, 3),
                "rows": packed,
                "age": round(max(ages.values()), 3),
                "nodes": nodes,
                "resumed": resumed,
                "names": names or {},
                "learned": [learned.step_s, learned.warm_s],
                "standings": {rank: [one.pack() for one in at] for rank, at in (standings or {}).items()},
                "said": [[type(one).__name__, getattr(one, "kind", ""), getattr(one, "ranks", [])] for one in found],
                "attempt": self._attempt,
            }
            with open(INTO, "a") as file:  # noqa: PTH123 - as little as possible is imported here
                file.write(json.dumps(line) + "\n")
        return found

    HangDetector.check_ranks = look  # type: ignore[method-assign, assignment]


if INTO and "coordinator" in sys.orig_argv:
    record()
