"""The latest report from each node, with its arrival time. A report has one *row* of progress for each rank.

An agent sends a full report, and then *beats*: short reports with only the parts that change all the time, such as the
rows. Thousands may arrive per second, so they are merged and unpacked only when someone reads them.
"""

import contextlib
import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from zrun.core.ipc.group_position import GroupPosition, unpack_positions
from zrun.core.ipc.rows import ROW, RankRow, count_completed, unpack_rows
from zrun.decisions.views.ranks import NodeRows, Pace, pace
from zrun.wire.beats import apply_beat, rows_in, unpack
from zrun.wire.report import JobReport, NodeReport, Vitals
from zrun.wire.usage import NodeUsage

_REPORT_INTERVAL_S: Final = 1.0
_FASTEST_CLOCK: Final = 1.01
"""How much faster the machine clock may run than a node's. With this margin, an error in `sent_at` dies out."""


@dataclass(slots=True)
class RowCache:
    """Values derived from a node's latest report and beat. The dicts' keys are (job, attempt)."""

    report: NodeReport | None = None
    """The full report, merged with the beat."""
    rows: dict[tuple[str, int], list[RankRow]] = field(default_factory=dict)
    rank_counts_and_steps: dict[tuple[str, int], tuple[int, int]] = field(default_factory=dict)
    """How many ranks are here, and the newest step that all of them have completed."""
    paces: dict[tuple[str, int], Pace | None] = field(default_factory=dict)


@dataclass(slots=True)
class NodeEntry:
    """What is known of a node during one *incarnation*, or start, of its agent, which `boot` identifies."""

    node: str
    boot: str

    # Contact with the agent.
    reported_at: float
    """When the latest report arrived, on the *silence clock*, which leaves out the coordinator's own stalls."""
    reported_at_machine_time: float
    """The same moment on the *machine clock*, which the jobs' state machines use."""
    sent_at: float = math.inf
    """When that report was sent, on the machine clock. It may have waited in our socket while this process stalled."""
    sent_at_node_time: float = math.inf
    """The same moment on the node's clock, which may be skewed."""
    joined_at: float = -math.inf
    """When a node that the coordinator did not know first connected, on the silence clock."""
    connected: bool = True
    is_declared_silent: bool = False
    """The node's next report resets this."""
    disconnected_at: float | None = None
    """When its connection ended, on the silence clock; None while it is connected."""
    disconnect_reason: str = ""

    # The health of the node and its agent.
    health_problem: str = ""
    """The node's health problem, independent of any job."""
    clock_skewed_since: float = math.inf
    """When its clock skew was first seen, on the silence clock."""
    lease_renewed_at: float = -math.inf
    """When a shim last renewed the lease for its stalled agent, on the silence clock."""
    absent_at: float = -math.inf
    """When it was last found out of contact, on the silence clock. What its ranks did until then is unknown."""
    found_dead_at: float | None = None
    """When this incarnation was found to be dead, on the silence clock."""

    # The reports.
    report_serial: int = 0
    """Serial of the latest report; 0 if there is none."""
    _report: NodeReport | None = None
    _beat: bytes | None = None
    """The newest beat since `_report`. It stays packed: 10,000 arrive per second, and freeing one object is ten
    times cheaper than freeing ten scattered ones.
    """
    _last_with_rows: dict[str, JobReport] = field(default_factory=dict)
    """Job -> the latest report with rows that preceded `_report`."""
    _cache: RowCache | None = None

    # Storing what arrives

    def replace_report(self, report: NodeReport | None) -> None:
        """Replace the report, or invalidate it with None. Keep the old rows, in case no later report has any."""
        if self.report is not None:
            for job, job_report in self.report.jobs.items():
                if job_report.rows:
                    self._last_with_rows[job] = job_report

        self._report = report
        self._beat = None
        self._cache = None
        self.report_serial = report.serial if report is not None else 0

    def take_beat(self, serial: int, beat: bytes) -> None:
        """Store a beat in place of the previous one."""
        self.report_serial = serial
        self._beat = beat
        self._cache = None

    def date_report(self, node_time: float) -> None:
        """Set `sent_at` for the report or beat that has just been stored. Only differences of node times count."""
        interval_s = node_time - self.sent_at_node_time
        expected_at = self.sent_at + _FASTEST_CLOCK * interval_s if interval_s > 0 else math.inf
        self.sent_at = min(self.reported_at_machine_time, expected_at)
        self.sent_at_node_time = node_time

    def news_at(self, silence_time: float, machine_time: float) -> float:
        """Return the machine time of the node's latest news. That is now, unless a backlog is still being read."""
        return min(machine_time, self.sent_at + _REPORT_INTERVAL_S + silence_time - self.reported_at)

    def for_restarted_agent(self, boot: str, silence_time: float, machine_time: float) -> "NodeEntry":
        """Return an entry for the agent's next incarnation, preserving the last rank rows."""
        self.replace_report(None)
        return NodeEntry(
            self.node, boot, silence_time, machine_time, absent_at=silence_time, _last_with_rows=self._last_with_rows
        )

    # Reading the latest report

    @property
    def report(self) -> NodeReport | None:
        """The latest report; None if the node is connected or known from the journal but has not reported."""
        if self._beat is None:
            return self._report

        # The thread that serves metrics calls this too, while a new report may arrive. So `_beat` is tested again, and
        # the merged report goes only into the cache, which a newer report or beat discards.
        cache = self._row_cache()
        if cache.report is None and self._beat is not None and self._report is not None:
            cache.report = apply_beat(self._report, unpack(self._beat))
        return cache.report or self._report

    def _row_cache(self) -> RowCache:
        if self._cache is None:
            self._cache = RowCache()
        return self._cache

    @property
    def vitals(self) -> Vitals:
        return self.report.vitals if self.report else Vitals()

    def job(self, job: str) -> JobReport | None:
        return self.report.jobs.get(job) if self.report else None

    def usage(self, job: str, attempt: int) -> NodeUsage | None:
        job_report = self.job(job)
        return job_report.usage if job_report is not None and job_report.attempt == attempt else None

    def phase_names(self, job: str) -> dict[int, str]:
        """Rank -> name of the script's own phase it is in."""
        job_report = self.job(job)
        if job_report is None:
            return {}
        return {int(rank): name for rank, name in job_report.phase_names.items() if rank.isdecimal()}

    def collective_positions(self, job: str) -> dict[int, list[GroupPosition]]:
        """Return the collective positions of stalled ranks, skipping malformed entries."""
        job_report = self.job(job)
        if job_report is None:
            return {}

        positions_by_rank: dict[int, list[GroupPosition]] = {}
        for rank, positions in job_report.standings.items():
            with contextlib.suppress(ValueError):
                positions_by_rank[int(rank)] = unpack_positions(
                    positions, job_report.previous_collectives.get(rank, [])
                )
        return positions_by_rank

    # The ranks' progress. A job's rows arrive packed into one *block* of bytes.

    def packed_rows(self, job: str, attempt: int) -> bytes:
        """Return this attempt's packed rows, from the beat if it has any. Empty if the node reports another attempt."""
        job_report = self._report.jobs.get(job) if self._report is not None else None
        if job_report is None or job_report.attempt != attempt:
            return b""
        rows = rows_in(self._beat, job) if self._beat is not None else None
        return job_report.rows if rows is None else rows

    def rows_of(self, job: str, attempt: int) -> list[RankRow]:
        """Return this attempt's rows; empty if the node reports another attempt or malformed rows."""
        cache = self._row_cache().rows
        if (job, attempt) not in cache:
            cache[job, attempt] = _unpacked(self.packed_rows(job, attempt))
        return cache[job, attempt]

    def rank_count_and_step(self, job: str, attempt: int) -> tuple[int, int]:
        """How many ranks of this attempt are here, and the newest step that all of them have completed."""
        cache = self._row_cache().rank_counts_and_steps
        if (job, attempt) not in cache:
            cache[job, attempt] = count_completed(self.packed_rows(job, attempt))
        return cache[job, attempt]

    def completed_step_of(self, job: str, attempt: int) -> int | None:
        """Return the newest step completed by all local ranks (0 for none), or None if there are no rows."""
        rank_count, step = self.rank_count_and_step(job, attempt)
        return step if rank_count else None

    def pace_of(self, job: str, attempt: int) -> Pace | None:
        """Return the local ranks' pace in this attempt, or None if there are no rows."""
        cache = self._row_cache().paces
        if (job, attempt) not in cache:
            block = self.packed_rows(job, attempt)
            has_whole_rows = block and len(block) % ROW.size == 0
            cache[job, attempt] = pace([NodeRows(self.node, block)]) if has_whole_rows else None
        return cache[job, attempt]

    # Finished jobs. A report has no rows once the ranks have gone, so the last one that had some is kept for display.

    def last_report_with_rows(self, job: str) -> JobReport | None:
        """Return the latest report on this job that had rows."""
        job_report = self.job(job)
        return job_report if job_report is not None and job_report.rows else self._last_with_rows.get(job)

    def last_rows(self, job: str, attempt: int) -> list[RankRow]:
        """Return this attempt's rows from the latest report that had any."""
        last = self.last_report_with_rows(job)
        return _unpacked(last.rows) if last is not None and last.attempt == attempt else []

    def reported_jobs(self) -> set[str]:
        """Return the jobs for which this node has data to display."""
        return {*self._last_with_rows, *(self.report.jobs if self.report is not None else ())}

    def store_report(self, job: str, report: JobReport) -> None:
        """Keep a report for display only, such as one that an agent left on disk while the coordinator was away."""
        self._last_with_rows[job] = report

    def forget(self, job: str) -> None:
        self._last_with_rows.pop(job, None)


class NodeTable:
    """All nodes, by name."""

    def __init__(self) -> None:
        self.nodes: dict[str, NodeEntry] = {}

    def take(self, report: NodeReport, silence_time: float, machine_time: float) -> NodeEntry | None:
        """Store a report and return its node; None if the report is stale or from another incarnation."""
        node_entry = self.nodes.get(report.node)
        if node_entry is None or node_entry.boot != report.boot or report.serial <= node_entry.report_serial:
            return None
        node_entry.replace_report(report)
        node_entry.reported_at = silence_time
        node_entry.reported_at_machine_time = machine_time
        node_entry.date_report(report.at)
        node_entry.is_declared_silent = False
        return node_entry

    def take_beat(
        self, node: str, serial: int, beat: bytes, silence_time: float, machine_time: float
    ) -> NodeEntry | None:
        """Like `take`, but for a beat."""
        node_entry = self.nodes.get(node)
        # A beat needs a full report to update, so the node's serial must not be 0. It must also be newer.
        if node_entry is None or not 0 < node_entry.report_serial < serial:
            return None
        node_entry.take_beat(serial, beat)
        node_entry.reported_at = silence_time
        node_entry.reported_at_machine_time = machine_time
        node_entry.is_declared_silent = False
        return node_entry

    def rows(self, job: str, attempt: int, nodes: Iterable[str]) -> dict[str, list[RankRow]] | None:
        """Return rows by node, or None unless all these nodes have reported this attempt."""
        rows_by_node: dict[str, list[RankRow]] = {}
        for node in nodes:
            node_entry = self.nodes.get(node)
            rows = node_entry.rows_of(job, attempt) if node_entry else []
            if not rows:
                return None
            rows_by_node[node] = rows
        return rows_by_node or None

    def completed_step(self, job: str, attempt: int, nodes: Iterable[str]) -> int | None:
        """Return the newest step completed by all ranks, or None unless all nodes have reported this attempt."""
        node_entries = [self.nodes.get(node) for node in nodes]
        blocks = [
            NodeRows(node_entry.node, node_entry.packed_rows(job, attempt))
            for node_entry in node_entries
            if node_entry is not None
        ]
        if len(blocks) < len(node_entries) or not all(block.count for block in blocks):
            return None
        return pace(blocks).completed_step


def _unpacked(block: bytes) -> list[RankRow]:
    try:
        return unpack_rows(block)
    except ValueError:
        return []  # malformed rows; the rest of the report still counts
