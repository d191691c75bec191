"""Sorts the ranks by where they are, once they have taken different paths through the script. Pure.

A *path* (`RankPath`) is one place, with the ranks that are there. With an all-reduce under `if rank == 0`, one path has
rank 0 in all_reduce, and another has ranks 1 to 3 in the barrier that follows. The coordinator journals the paths, and
root_cause/disagreement.py decides whether they are an incident's cause.

`rows` are the ranks' heartbeats, and `standings` has each rank's newest collective in each process group. That is a
*position*, with the collective's `sequence` number in its group, and whether the rank is still inside it.
"""

from collections.abc import Iterable, Mapping, Sequence

from msgspec import structs

from zrun.core.diagnosis.measurements import Updates
from zrun.core.ipc.group_position import GroupPosition
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.decisions.events import RankPath
from zrun.decisions.hang.collective_names import collective_key
from zrun.decisions.hang.device_stall import compare_devices, resolve_waits
from zrun.decisions.hang.mismatches import find_mismatched_positions
from zrun.decisions.hang.wait_cause import Standings
from zrun.wire.report import JobReport


def find_paths(rows: Mapping[int, RankRow], standings: Standings, reports: Sequence[JobReport]) -> list[RankPath]:
    """Return the paths of all ranks, without their source lines. `reports` are those of the attempt's nodes."""
    phase_names = {rank: name for report in reports for rank, name in report.phase_names.items()}
    modules = {rank: names for report in reports for rank, names in report.sharded_modules.items()}

    # By rank, the collectives that have the same number in a group but do not match. GPUs are compared first.
    mismatched = compare_devices(standings) or find_mismatched_positions(standings)
    # If mismatched collectives are all the same operation, their sizes must be what differs.
    sizes_differ = len({position.op for position in mismatched.values()}) == 1
    # A rank is shown at its mismatched collective if it has one, and otherwise at the one that it waits in.
    positions = _find_waits(resolve_waits(rows, standings)) | mismatched

    paths = []
    for rank, row in sorted(rows.items()):
        if row.has_finished:
            paths.append(RankPath((rank,), step=row.step, exited=True))
            continue

        path = RankPath((rank,), phase_names.get(str(rank), row.phase.label), row.step, waits_in_zrun=row.is_in_meeting)
        position = positions.get(rank)
        if position is not None:
            module = modules.get(str(rank), {}).get(collective_key(position.group, position.sequence))
            ran_ahead = _may_have_run_ahead(row, position, standings[rank])
            path = structs.replace(path, collective=position.op, module=module, ran_ahead=ran_ahead)
            if sizes_differ and rank in mismatched:
                path = structs.replace(path, bytes=position.bytes)
        paths.append(path)
    return merge_paths(paths)


def _may_have_run_ahead(row: RankRow, position: GroupPosition, newest_positions: Iterable[GroupPosition]) -> bool:
    """Return whether the rank's Python code may be past the line that called the collective at `position`."""
    # A rank that has reported an error has left the call by raising, and not by going on.
    has_returned = not position.is_inside_collective and RowFlag.ERROR_REPORT not in row.flags
    has_called_next = any(newest.previous is position for newest in newest_positions)
    # For a GPU, the call only enqueues the collective, and returns at once.
    return position.on_device or has_returned or has_called_next


def _find_waits(standings: Standings) -> dict[int, GroupPosition]:
    """Return the collective that each rank waits in.

    A rank whose collective has raised is no longer inside it. It still counts as waiting if a peer has not got there.
    """
    # By group, the number of the newest collective that all its ranks have reached.
    reached_by_all: dict[int, int] = {}
    for positions in standings.values():
        for position in positions:
            if position.sequence:  # 0 may only mean that the heartbeat has forgotten the group
                reached = reached_by_all.get(position.group, position.sequence)
                reached_by_all[position.group] = min(reached, position.sequence)

    waits = {}
    for rank, positions in standings.items():
        for position in positions:  # the most recently used group comes last
            if position.is_inside_collective or position.sequence > reached_by_all.get(position.group, 0):
                # Of several asynchronous collectives in a group, the oldest unfinished one holds up the others.
                waits[rank] = position.first_unfinished
    return waits


def add_source_lines(paths: Iterable[RankPath], lines: Mapping[int, str], calls: Mapping[int, str]) -> list[RankPath]:
    """Split the paths by their ranks' lines in the user's code, and by the library functions below those."""
    single_paths = []
    for path in paths:
        for rank in path.ranks:
            single_path = structs.replace(path, ranks=(rank,))
            if rank in lines and not path.exited:
                single_path = structs.replace(single_path, where=lines[rank], inside=calls.get(rank))
            single_paths.append(single_path)
    return merge_paths(single_paths)


def add_update_counts(paths: Sequence[RankPath], updates: Mapping[int, Updates]) -> list[RankPath]:
    """Split the paths by their ranks' counts of updates, if a rank waits in zrun.

    A rank that skips a batch drifts away from the others unnoticed, until zrun next needs them all at one step.
    Its place then says nothing about the cause.
    """
    # Without any update, the script may use an optimizer that is not torch's.
    if not any(path.waits_in_zrun for path in paths) or not any(known["count"] for known in updates.values()):
        return list(paths)
    single_paths = []
    for path in paths:
        for rank in path.ranks:
            # A count may be left from an earlier stall.
            is_current = rank in updates and updates[rank]["step"] == path.step and not path.exited
            count = updates[rank]["count"] if is_current else path.updates
            single_paths.append(structs.replace(path, ranks=(rank,), updates=count))
    return merge_paths(single_paths)


def merge_paths(paths: Iterable[RankPath]) -> list[RankPath]:
    """Join the paths that differ only in their ranks, and order them by their first rank."""
    ranks_by_place: dict[RankPath, list[int]] = {}
    for path in paths:
        ranks_by_place.setdefault(structs.replace(path, ranks=()), []).extend(path.ranks)

    merged = [structs.replace(place, ranks=tuple(sorted(ranks))) for place, ranks in ranks_by_place.items()]
    return sorted(merged, key=lambda path: path.ranks)
