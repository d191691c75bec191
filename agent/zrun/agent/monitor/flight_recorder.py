"""Collects torch's flight recorder from each live rank, as JSON and as a table of which ranks are behind.

The agent asks through each rank's heartbeat block, and the rank answers with a file in the node-local `spool_dir`.
A rank with a blocked interpreter does not reply, and is missing from the table. Dumps that torch wrote itself on an
NCCL timeout are pickles, which are copied but never loaded.
"""

import asyncio
import json
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from zrun.agent.monitor.heartbeats import HeartbeatMonitor
from zrun.core.host import procfs
from zrun.core.host.private_files import make_folder, write_text

ANSWER_S: Final = 1.0
_POLL_S: Final = 0.02


@dataclass(frozen=True, slots=True)
class GroupFlight:
    """A rank's position in one process group. Sequence numbers start at 1; 0 means none yet."""

    name: str
    enqueued: int
    finished: int
    waits_for: str
    """A description of the oldest unfinished collective, if any."""


async def collect(
    heartbeats: HeartbeatMonitor,
    pids: Mapping[int, int],
    spool_dir: Path,
    into: Path,
    node: str,
    leaving: Callable[[int], bool] = lambda _: False,
) -> None:
    """Write flight/rank-R.json and flight/NODE.txt below `into`. Raises OSError.

    `pids` holds the responsive ranks. `leaving` returns True for a rank that is exiting and will not reply.
    """
    answers = {rank: spool_dir / f"rank-{rank}.flight" for rank in pids}
    for rank, path in answers.items():
        path.unlink(missing_ok=True)
        heartbeats.request_flight_dump(rank)

    until = time.monotonic() + ANSWER_S
    for rank, path in answers.items():
        # Wait for the file for as long as the rank may still write it. All ranks share one deadline.
        while not path.exists() and _is_alive(pids[rank]) and not leaving(rank) and time.monotonic() < until:  # noqa: ASYNC110 - polls for another process's file
            await asyncio.sleep(_POLL_S)
    dumps = {rank: path for rank, path in answers.items() if path.exists()}
    if not dumps:
        return

    make_folder(into / "flight")
    positions: dict[int, list[GroupFlight]] = {}
    for rank, path in dumps.items():
        text = path.read_text(errors="replace")
        path.unlink()
        write_text(into / "flight" / f"rank-{rank}.json", text)
        positions[rank] = read(text)
    if any(positions.values()):
        write_text(into / "flight" / f"{node}.txt", table(positions))


def copy_torch_dumps(attempt_dir: Path, into: Path) -> None:
    """Copy the dumps that torch wrote on its own to flight/*.pickle below `into`. Raises OSError."""
    for dump in sorted(torch_dump_dir(attempt_dir).glob("rank_*")):
        make_folder(into / "flight")
        shutil.copyfile(dump, into / "flight" / f"{dump.name}.pickle")


def _is_alive(pid: int) -> bool:
    stat = procfs.read_stat(pid)
    return stat is not None and stat.alive


def torch_dump_dir(attempt_dir: Path) -> Path:
    """Return the directory for the dumps that torch writes on its own."""
    return attempt_dir / "flight"


def read(text: str) -> list[GroupFlight]:
    """Parse one rank's dump into its position per group, ignoring anything unrecognized.

    The dump has one entry per recent collective, with keys such as these:

        {"process_group": ["0", "default_pg"], "profiling_name": "nccl:all_reduce", "collective_seq_id": 7,
         "state": "scheduled", "retired": false}

    Gloo never advances `state` past "scheduled"; `retired` marks completion on every backend.
    """
    try:
        entries = [entry for entry in json.loads(text)["entries"] if isinstance(entry, dict)]
    except (ValueError, KeyError, TypeError):
        return []

    groups: dict[str, list[dict[str, Any]]] = {}
    for entry in entries:
        # Sends and receives involve only two ranks, so they do not show who is behind in the group.
        if not entry.get("is_p2p"):
            name = ":".join(map(str, entry.get("process_group") or ("?",)))
            backend = str(entry.get("profiling_name", "?")).partition(":")[0]  # each counts its own collectives
            groups.setdefault(f"{name} ({backend})", []).append(entry)
    return [_group(name, groups[name]) for name in sorted(groups)]


def _group(name: str, entries: list[dict[str, Any]]) -> GroupFlight:
    unfinished = [entry for entry in entries if not entry.get("retired") and entry.get("state") != "completed"]
    oldest = min(unfinished, key=_sequence, default=None)
    finished = max((_sequence(entry) for entry in entries if entry not in unfinished), default=0)
    if oldest is None:
        return GroupFlight(name, max(map(_sequence, entries)), finished, "")

    op = str(oldest.get("profiling_name", "?")).rsplit(":", 1)[-1]
    description = f"{op} #{_sequence(oldest)} {oldest.get('input_sizes')} {oldest.get('state')}"
    return GroupFlight(name, max(map(_sequence, entries)), finished, description)


def _sequence(entry: Mapping[str, Any]) -> int:
    value = entry.get("collective_seq_id")
    return value if isinstance(value, int) else 0


def table(positions: Mapping[int, Sequence[GroupFlight]]) -> str:
    """Format one line per rank and group, marking ranks that have enqueued fewer collectives than others."""
    lines: list[str] = []
    for group in sorted({flight.name for groups in positions.values() for flight in groups}):
        ranks = {
            rank: flight for rank, groups in sorted(positions.items()) for flight in groups if flight.name == group
        }
        most_enqueued = max(flight.enqueued for flight in ranks.values())
        lines.append(f"group {group}:")
        for rank, flight in ranks.items():
            behind = f", {most_enqueued - flight.enqueued} behind" if flight.enqueued < most_enqueued else ""
            waits = f", waits for {flight.waits_for}" if flight.waits_for else ""
            lines.append(f"  rank {rank}: {flight.enqueued} enqueued{behind}, {flight.finished} finished{waits}")
    return "\n".join(lines) + "\n"
