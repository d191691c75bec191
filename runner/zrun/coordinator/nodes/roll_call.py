"""Checks whether a rank's failure is only a symptom of ranks that have taken different paths through the script.

A *roll call* compares the ranks' *standings*: the collective that each has reached in each process group.
"""

from collections.abc import Sequence
from contextlib import suppress

from zrun.coordinator.nodes.table import NodeTable
from zrun.core.diagnosis.failure import Failure
from zrun.decisions.events import RollCalled
from zrun.decisions.hang.mismatches import describe_mismatch
from zrun.decisions.hang.paths import find_paths
from zrun.decisions.root_cause.classify import Weight, root_cause_weight
from zrun.decisions.root_cause.disagreement import is_refused_by_ddp
from zrun.wire.report import JobReport


def call_roll(job: str, table: NodeTable, attempt: int, nodes: Sequence[str], report: JobReport) -> list[RollCalled]:
    """Return one event if the ranks' standings may explain the failures in a node's `report`, and otherwise none.

    That is so in three cases:

    - The ranks have called different collectives at the same position.
    - A rank has exited normally, and the failure is that early exit (EARLY) or an error about a lost peer (ECHO).
    - DDP itself has raised, as it does in the step after one in which a rank left out an all-reduce.

    An attempt gets only one such event. So the last two cases wait until each remaining rank that has called a
    collective has reported its standings. The caller tries again with later reports.
    """
    node_entries = [table.nodes[node] for node in nodes if node in table.nodes]
    standings = {rank: standing for entry in node_entries for rank, standing in entry.collective_positions(job).items()}
    mismatch = describe_mismatch(standings)

    ddp_has_raised = False
    may_follow_early_exit = False
    for fields in report.failures:
        with suppress(AttributeError, KeyError, TypeError, ValueError):  # the wire does not check these fields
            failure = Failure.from_dict(fields)
            ddp_has_raised |= is_refused_by_ddp(failure)
            may_follow_early_exit |= root_cause_weight(failure) in {Weight.EARLY, Weight.ECHO}
    if not (mismatch or ddp_has_raised or may_follow_early_exit):
        return []

    heartbeats = {}
    nodes_of_finished_ranks = {}
    for entry in node_entries:
        for row in entry.rows_of(job, attempt):
            heartbeats[row.rank] = row
            if row.has_finished:
                nodes_of_finished_ranks[row.rank] = entry.node

    if not mismatch:
        # A rank that has entered no collective has no standings to wait for.
        have_all_reported = all(
            rank in standings or rank in nodes_of_finished_ranks or not row.collectives_entered
            for rank, row in heartbeats.items()
        )
        has_explanation = bool(nodes_of_finished_ranks) or ddp_has_raised
        if not (have_all_reported and has_explanation):
            return []

    reports = [node_report for entry in node_entries if (node_report := entry.job(job)) is not None]
    exit_node = nodes_of_finished_ranks[min(nodes_of_finished_ranks)] if nodes_of_finished_ranks else ""
    # `find_paths` groups the ranks by where they are: their phase, their step and their collective.
    return [RollCalled(attempt, list(mismatch), find_paths(heartbeats, standings, reports), exit_node)]
