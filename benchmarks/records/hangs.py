"""Gives the hang detector the flight recorder's dumps of four real hangs, and compares its suspects with the culprits.

    python -m benchmarks.records.hangs nvidia-resiliency-ext/tests/attribution/unit/fr_traces

The dumps are from github.com/NVIDIA/nvidia-resiliency-ext (Apache-2.0), whose authors injected the faults. Each folder
has `_dump_RANK` for 16 ranks of Megatron-LM, and the culprits in fault_injection.log.

zrun reads its own markers, not the flight recorder, so each dump is converted into the report of a stalled rank. A dump
has the open operations in order, and the number of completed ones in each group. It does not say whether the device has
reached a collective behind an open send or receive, nor whether a host without open operations is busy. Every hang is
therefore judged under each of these readings. The detector is not told of a held GIL or of a CUDA error.
"""

import argparse
import json
import pickle
import re
import sys
from dataclasses import dataclass
from itertools import product
from pathlib import Path

from zrun.core.ipc.device_status import DevicePosition
from zrun.core.ipc.group_position import GroupPosition, position_on_device
from zrun.core.ipc.heartbeat import OP_CODE, Phase
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.events import Suspected
from zrun.decisions.hang.detector import HangDetector
from zrun.spec.job import Watchdog

FEW_CANDIDATES = 4
RANKS_PER_NODE = 8
STALLED_S = 60.0
STEP_LIMIT_S = 10.0
OPERATIONS = {"_all_gather_base": "all_gather_into_tensor", "_reduce_scatter_base": "reduce_scatter_tensor"}
"""torch's names that differ from zrun's."""


class DataUnpickler(pickle.Unpickler):
    """Loads containers, numbers and strings. A pickle can call only what `find_class` gives it."""

    def find_class(self, module, name):
        raise pickle.UnpicklingError(f"the file refers to {module}.{name}, so it is more than data")


@dataclass(frozen=True)
class Dump:
    entries: list[dict]
    """The open operations, oldest first."""
    completed: dict[int, int]
    """The number of completed operations, by the name of the process group."""


def read_dump(path: Path) -> Dump:
    """The counts are listed by a rank's local ids. Ids and names both grow in the order of the groups' creation."""
    with path.open("rb") as file:
        raw = DataUnpickler(file).load()
    names = dict(zip(sorted(map(int, raw["pg_status"])), sorted(map(int, raw["pg_config"])), strict=True))
    if any(names[entry["pg_id"]] != group_of(entry) for entry in raw["entries"]):
        raise ValueError(f"{path}: the groups' ids and names are not in the same order")
    completed = {name: raw["pg_status"][str(local)]["last_completed_collective"] for local, name in names.items()}
    return Dump([entry for entry in raw["entries"] if not entry["retired"]], completed)


def group_of(entry: dict) -> int:
    return int(entry["process_group"][0])


def operation_of(entry: dict) -> str:
    name = entry["profiling_name"].removeprefix("nccl:").split()[0]
    return OPERATIONS.get(name, name)


def find_positions(dumps: dict[int, Dump], *, passes_sends: bool) -> dict[int, list[GroupPosition]]:
    """Return the newest collective that each device has reached in each group.

    A group with an open send or receive is left out, because its count is then of those.
    """
    entries = [entry for dump in dumps.values() for entry in dump.entries]
    paired = {group_of(entry) for entry in entries if entry["is_p2p"]}
    operations = {(group_of(entry), entry["collective_seq_id"]): operation_of(entry) for entry in entries}
    positions = {}
    for rank, dump in dumps.items():
        reached = dict(dump.completed)
        first = next((entry for entry in dump.entries if not (passes_sends and entry["is_p2p"])), None)
        if first is not None:
            reached[group_of(first)] = first["collective_seq_id"]
        on_device = [
            DevicePosition(group, count, OP_CODE[operations.get((group, count), "other")], size=0, op_since=count)
            for group, count in reached.items()
            if group not in paired
        ]
        positions[rank] = [GroupPosition.unpack(position_on_device(at, ()).pack()) for at in on_device]
    return positions


def make_row(rank: int, dump: Dump, *, busy: bool) -> RankRow:
    """A host spins while it waits for its device."""
    stalled = RowFlag.DEVICE_STALLED if dump.entries else RowFlag(0)
    computes = busy or bool(dump.entries)
    return RankRow(
        rank=rank,
        pid=1000 + rank,
        step=100,
        phase=Phase.STEP,
        batch=None,
        progress_age_s=STALLED_S,
        phase_age_s=STALLED_S,
        step_s=1.0,
        collectives_entered=sum(dump.completed.values()) + len(dump.entries),
        coll_age_s=STALLED_S,
        coll_op=operation_of(dump.entries[-1]) if dump.entries else "other",
        cpu_cores_used=float(computes),
        state="R" if computes else "S",
        flags=RowFlag.ALIVE | RowFlag.RECORDER | RowFlag.STEPPING | stalled,
    )


def judge(dumps: dict[int, Dump], *, passes_sends: bool, busy: bool) -> Suspected | None:
    rows = {rank: make_row(rank, dump, busy=busy) for rank, dump in dumps.items()}
    nodes = {rank: f"node-{rank // RANKS_PER_NODE}" for rank in rows}
    standings = find_positions(dumps, passes_sends=passes_sends)
    events = HangDetector(Watchdog(step_s=STEP_LIMIT_S), 1).check_ranks(rows, STALLED_S, {}, nodes, 0, None, standings)
    return next((event for event in events if isinstance(event, Suspected)), None)


def grade(suspects: set[int], culprits: set[int]) -> str:
    if suspects == culprits:
        return "exact"
    return "among few" if suspects & culprits and len(suspects) <= FEW_CANDIDATES else "MISSED"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("traces", type=Path, help="the folder fr_traces")
    labels = sorted(parser.parse_args().traces.glob("*/fault_injection.log"))
    if not labels:
        parser.error("no folder there has a fault_injection.log")
    grades = []
    for label in labels:
        culprits = set(json.loads(re.findall(r"Fault ranks: (\[.*\])", label.read_text())[0]))
        dumps = {int(path.name.removeprefix("_dump_")): read_dump(path) for path in label.parent.glob("_dump_*")}
        print(f"{label.parent.name}: {len(dumps)} ranks, faults in {format_ranks(culprits)}")
        answers = {}
        for passes_sends, busy in product((False, True), repeat=2):
            found = judge(dumps, passes_sends=passes_sends, busy=busy)
            grades.append(grade(set(found.ranks if found else ()), culprits))
            answer = f"{grades[-1]}: {found.roll_call if found else 'no suspicion'}"
            answers.setdefault(answer, []).append(
                f"{'past' if passes_sends else 'at'} sends, {'busy' if busy else 'idle'}"
            )
        for answer, readings in answers.items():
            print(f"  [{'; '.join(readings)}]\n    {answer}")
    print(f"{grades.count('exact')} of {len(grades)} readings exact, {grades.count('MISSED')} missed")
    return int("MISSED" in grades)


if __name__ == "__main__":
    sys.exit(main())
