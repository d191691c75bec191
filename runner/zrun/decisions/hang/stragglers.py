"""Finds ranks that are consistently slower than their peers.

In synchronous training every rank's step takes as long as the slowest rank's, and that rank hardly waits. Ranks are
therefore compared by their *own time*: the step time minus the wait for other ranks. This module samples those times,
and straggler_search.py compares them.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from statistics import median
from typing import Final

from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.ipc.time_account import SEES_WAITS, Account, Part
from zrun.decisions.hang.straggler_report import Straggler
from zrun.decisions.hang.straggler_search import STEPS, Sample, find_stragglers
from zrun.wire.findings import Finding

SAMPLES: Final = 5
"""How many samples are compared. Each covers a *window* of ten steps or more, and a straggler is slower in most."""
_WINDOW_STEPS: Final = STEPS // SAMPLES
RECOVERED_S: Final = 60.0
"""A finding is withdrawn only after this long, so that a rank near the threshold is not reported again and again."""


class StragglerDetector:
    """Samples the heartbeats of one attempt and tracks its stragglers.

    The coordinator calls `update_stragglers` with the latest heartbeats. Every ten steps or more, that takes a sample
    of each rank's own time, and finds the `current` stragglers in the recent samples.

    Two calls must follow each update. `findings` turns the stragglers into warnings for the user, and
    `track_persistently_slow_nodes` names the nodes that have been slow for long enough to be replaced.
    """

    def __init__(self) -> None:
        self._samples: deque[Sample] = deque(maxlen=3 * SAMPLES)
        self._accounts: Mapping[int, Account] = {}
        """Each rank's *time account* at the previous sample: its running totals of time for data, waits and so on."""
        self.current: list[Straggler] = []
        self.pipeline_stages: Mapping[int, Sequence[int]] = {}
        """The pipeline stages of each rank, which may run several. The caller sets them, if they are known."""
        self._slow_since: dict[str, float] = {}
        """Since when each node has had a straggler."""
        self._last_slow: dict[str, tuple[float, Straggler]] = {}
        """When each straggler was last slow, until its finding is withdrawn."""

    def update_stragglers(
        self,
        rows: Mapping[int, RankRow],
        nodes: Mapping[int, str],
        throttled: Callable[[str], Mapping[str, str]] = lambda _: {},
        accounts: Callable[[], Mapping[int, Account]] = dict,
    ) -> list[Straggler]:
        """Update the current stragglers and return the new ones.

        `rows` has each rank's heartbeat, and `nodes` its node. `throttled(node)` returns why the driver slows down each
        GPU there, and `accounts()` returns the time accounts by rank.
        """
        if not self._take_sample(rows, accounts):
            return []

        before = {(straggler.who, straggler.ranks) for straggler in self.current}
        self.current = [
            replace(straggler, throttling_description=_describe_throttling(straggler.node, throttled(straggler.node)))
            for straggler in self._find(nodes)
        ]
        return [straggler for straggler in self.current if (straggler.who, straggler.ranks) not in before]

    def findings(self, now: float) -> list[Finding]:
        """Return the stragglers as findings, and withdraw those that have recovered."""
        self._last_slow |= {straggler.who: (now, straggler) for straggler in self.current}
        recovered = [straggler for at, straggler in self._last_slow.values() if now - at >= RECOVERED_S]
        for straggler in recovered:
            del self._last_slow[straggler.who]
        return [
            *(straggler.to_finding(over=True) for straggler in recovered),
            *(straggler.to_finding() for straggler in self.current),
        ]

    def track_persistently_slow_nodes(self, now: float, for_s: float) -> dict[str, str]:
        """Describe the nodes that have had a straggler for `for_s` without a break."""
        # A slow pipeline stage may simply have more work, which another node would not change.
        slow = [straggler for straggler in self.current if not straggler.stages]
        self._slow_since = {straggler.node: self._slow_since.get(straggler.node, now) for straggler in slow}
        return {straggler.node: straggler.text for straggler in slow if now - self._slow_since[straggler.node] >= for_s}

    def _take_sample(self, rows: Mapping[int, RankRow], accounts: Callable[[], Mapping[int, Account]]) -> bool:
        """Take a sample if every rank is far enough past the previous one, and return whether one was taken."""
        # A comparison needs several ranks, all of which measure their waits and are taking steps.
        if len(rows) < 2 or any(row.wait_share is None or RowFlag.STEPPING not in row.flags for row in rows.values()):
            return False

        step = min(row.step for row in rows.values())
        sampled_step = self._samples[-1].step if self._samples else 0
        if step < sampled_step:
            # The steps have started over, so the old samples no longer apply.
            self._samples.clear()
        elif step - sampled_step < _WINDOW_STEPS:
            return False

        before = self._accounts
        self._accounts = accounts()
        spent = {rank: account.since(before[rank]) for rank, account in self._accounts.items() if rank in before}
        if all(rank in spent and _is_comparable(spent[rank]) for rank in rows):
            step_s = median(account.total_s / account.steps for account in spent.values())
            # RANKS is the wait for other ranks. The other three are excluded because one rank often does them for all.
            excluded_shares = {rank: spent[rank].share(Part.RANKS, Part.EVAL, Part.SAVE, Part.ZRUN) for rank in rows}
        else:  # the heartbeats give only the share of the wait
            spent = {}
            step_s = median(row.step_s for row in rows.values())
            excluded_shares = {rank: row.wait_share or 0.0 for rank, row in rows.items()}

        own = {rank: step_s * (1.0 - share) for rank, share in excluded_shares.items()}
        self._samples.append(Sample(step, own, step_s, spent))
        return True

    def _find(self, nodes: Mapping[int, str]) -> list[Straggler]:
        recent = self._recent()
        if len(recent) < SAMPLES:
            return []
        return find_stragglers(recent, nodes, self.pipeline_stages)

    def _recent(self) -> Sequence[Sample]:
        """Return the latest SAMPLES samples, or more if needed to cover STEPS steps. Return [] if there are too few."""
        samples = list(self._samples)
        for count in range(SAMPLES, len(samples) + 1):
            recent = samples[-count:]
            # A sample's step is the end of its window, so those of steps 10 to 50 cover 50 steps.
            covered_steps = recent[-1].step - recent[0].step + _WINDOW_STEPS
            if covered_steps >= STEPS:
                return recent
        return []


def _is_comparable(spent: Account) -> bool:
    """Whether this part of an account covers some steps, and includes the rank's waits for other ranks."""
    return bool(spent.measured_wait_flags & SEES_WAITS) and spent.steps > 0 and spent.total_s > 0


def _describe_throttling(node: str, reasons: Mapping[str, str]) -> str:
    return ", ".join(f"GPU {gpu} of {node} is throttled ({reason})" for gpu, reason in reasons.items())
