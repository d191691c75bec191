"""Checks whether a rank's failure is only a symptom of ranks that have taken different paths through the script.

A *roll call* compares the ranks' *standings*: the collective that each has reached in each process group.
"""

from collections.abc import Sequence
from contextlib import suppress

from zrun.coordinator.nodes.table import NodeTable
from zrun.core.diagnosis.failure import Failure
from zrun.decisions.events import RollCalled
from zrun.decisions.hang.paths import find_paths
from zrun.decisions.hang.wait_graph import describe_mismatch
from zrun.decisions.root_cause.classify import Weight, weigh
from zrun.decisions.root_cause.disagreement import is_refused_by_ddp
from zrun.wire.report import JobReport


def call_roll(job: str, table: NodeTable, attempt: int, nodes: Sequence[str], report: JobReport) -> list[RollCalled]:
    """Return an event if the collectives differ, or if ranks wait for one that has exited or that DDP has stopped.

    `report` has the failures. The roll is called only once, so the event waits for the positions that it needs.
    """
    entries = [table.nodes[node] for node in nodes if node in table.nodes]
    standings = {rank: positions for entry in entries for rank, positions in entry.standings(job).items()}
    mismatch = describe_mismatch(standings)

    is_refused = False
    may_miss_peer = False
    for fields in report.failures:
        with suppress(AttributeError, KeyError, TypeError, ValueError):  # the wire does not check these fields
            failure = Failure.from_dict(fields)
            is_refused |= is_refused_by_ddp(failure)
            may_miss_peer |= weigh(failure) in {Weight.EARLY, Weight.ECHO}
    if not (mismatch or is_refused or may_miss_peer):
        return []

    rows = {}
    exits = {}
    for entry in entries:
        for row in entry.rows_of(job, attempt):
            rows[row.rank] = row
            if row.has_finished:
                exits[row.rank] = entry.node

    has_positions = all(rank in standings or rank in exits or not row.coll_seq for rank, row in rows.items())
    if not mismatch and not (has_positions and (exits or is_refused)):
        return []

    reports = [node_report for entry in entries if (node_report := entry.job(job)) is not None]
    exit_node = exits[min(exits)] if exits else ""
    return [RollCalled(attempt, list(mismatch), find_paths(rows, standings, reports), exit_node)]
