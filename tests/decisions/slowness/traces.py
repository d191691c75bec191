"""Seeded traces of synchronous jobs, healthy or with a fault, replayed through the detectors of slowness."""

import math
import random
from collections.abc import Iterator
from dataclasses import dataclass, field

from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.ipc.time_account import SEES_READS, SEES_WAITS, Account, LoaderInfo, Part
from zrun.decisions.hang.stragglers import StragglerDetector
from zrun.decisions.slowness.watch import SlownessWatch
from zrun.wire.findings import Finding, is_new_finding

FAULTS = ("slow loader", "slow worker starts", "slow rank", "slowdown")
LOADER = LoaderInfo("train.py:31", 2, persistent=False)


@dataclass
class Trace:
    """A job whose steps take `step_s` of computing. Each has some of the habits of healthy jobs, drawn from the seed."""

    fault: str | None
    seed: int
    length: float = 1.0
    """Multiplies its duration."""
    steps: list[list[dict[str, float]]] = field(default_factory=list)
    """The script's own clock: for each step and rank, the seconds by part."""

    def __post_init__(self):
        draw = self._draw = random.Random(f"{self.fault} {self.seed}")
        self.ranks = draw.choice((2, 4, 8) if self.fault == "slow rank" else (1, 2, 4, 8))
        self.step_s = math.exp(draw.uniform(math.log(0.03), math.log(10)))
        self.count = round(self.length * max(400, 120 / self.step_s))
        self.noise = draw.choice((0.02, 0.15, 0.35))  # sequence lengths
        self.sorted_by_length = draw.random() < 0.2
        self.warm_up = draw.choice((0, 5, 30))
        self.cache_fills_in = draw.choice((0, 0, min(self.count // 8, round(7 / self.step_s))))
        self.evaluates_every = draw.choice((0, 20, 50, 200))
        self.evaluating_ranks = draw.choice((1, self.ranks))
        self.saves_every = draw.choice((0, 25, 100))
        self.pauses_at = draw.randrange(2 * self.count)
        self.factor = draw.uniform(1.8, 6)
        self.part = draw.choice(("data", "rest", "ranks") if self.fault == "slowdown" else ("data", "rest"))
        self.part = "rest" if self.part == "ranks" and self.ranks == 1 else self.part
        self.rank = draw.randrange(self.ranks)
        self.onset = draw.randrange(self.count // 4, self.count // 2)
        self.epoch = draw.randrange(20, 60)
        self.steps = [self._step(step) for step in range(1, self.count + 1)]

    def _step(self, step):
        ranks = [self._own(step, rank) for rank in range(self.ranks)]
        slowest = max(sum(own.values()) for own in ranks)
        for own in ranks:
            own["ranks"] += slowest - sum(own.values())
        return ranks

    def _own(self, step, rank):
        draw, usual = self._draw, self.step_s
        own = dict.fromkeys(("workers", "ranks", "eval", "save"), 0.0)
        own["data"] = usual * (draw.uniform(0.5, 1.5) if step <= self.cache_fills_in else draw.uniform(0, 0.06))
        own["rest"] = usual * draw.lognormvariate(0, self.noise) * (3 if step <= self.warm_up else 1)
        if self.sorted_by_length:
            own["rest"] *= 1.5 - step % 50 / 50
        if step == self.pauses_at:
            own[draw.choice(("data", "rest"))] += 30
        if self.evaluates_every and step % self.evaluates_every == 0 and rank < self.evaluating_ranks:
            own["eval"] = 0.25 * self.evaluates_every * usual
        if self.saves_every and step % self.saves_every == 0 and rank == 0:
            own["save"] = 0.1 * self.saves_every * usual
        extra = (self.factor - 1) * usual * math.exp(1.4 * self.noise * (self.ranks > 1))
        if self.fault == "slow loader":
            own["data"] += 2 * extra * (step % 2)  # two workers deliver at once
        elif self.fault == "slow worker starts":
            own["workers"] = self.epoch * extra * (step % self.epoch == 1)
        elif step >= self.onset and (self.fault == "slowdown" or (self.fault == "slow rank" and rank == self.rank)):
            own[self.part] += extra
        return own

    def readings(self) -> Iterator[dict[int, Account]]:
        """Yield the accounts as the coordinator sees them, about once a second. Readings without a new step are left out."""
        totals = [dict.fromkeys(self.steps[0][0], 0.0) for _ in range(self.ranks)]
        due_s = 0.0
        for step, ranks in enumerate(self.steps[1:], 2):
            for total, own in zip(totals, ranks, strict=True):
                for part, seconds in own.items():
                    total[part] += seconds
            if (now := sum(totals[0].values())) >= due_s:
                due_s = now + self._draw.choice((1, 1, 1, 2))
                yield {rank: _account(step, total) for rank, total in enumerate(totals)}

    def findings(self) -> list[Finding]:
        """Return what would be journaled, without withdrawals."""
        watch, stragglers = SlownessWatch(), StragglerDetector()
        known: dict[str, bool] = {}
        found = []
        for accounts in self.readings():
            rows = {rank: _row(rank, account) for rank, account in accounts.items()}
            slow = stragglers.update_stragglers(rows, {rank: f"n{rank}" for rank in rows}, accounts=accounts.copy)
            for finding in [*watch.look(accounts, LOADER), *(one.to_finding() for one in slow)]:
                if is_new_finding(finding, known):
                    known[finding.key] = finding.over
                    found.append(finding)
        return [finding for finding in found if not finding.over]

    def data_share(self, first: int, count: int) -> float:
        """By the script's own clock, in the `count` steps after `first`."""
        spent = [own for ranks in self.steps[first : first + count] for own in ranks]
        return sum(own["data"] + own["workers"] for own in spent) / sum(sum(own.values()) for own in spent)

    def mistake(self) -> str | None:
        """Return what is wrong with the findings. A consequence of the fault may be reported besides its cause."""
        found = self.findings()
        causes = [one for one in found if self._is_cause(one)]
        wrong = [one.text for one in found if one not in causes and not self._is_consequence(one)]
        if wrong:
            return f"wrongly: {wrong[0]}"
        return "missed" if self.fault and not causes else None

    def _is_cause(self, finding):
        facts = finding.evidence
        if finding.code == "waits-for-data" and self.fault in ("slow loader", "slow worker starts"):
            at_starts = "start of each epoch" in finding.text
            is_exact = abs(facts["share"] - self.data_share(facts["first_step"], facts["steps"])) <= 0.05
            return is_exact and at_starts == (self.fault == "slow worker starts")
        if finding.code == "straggler" and self.fault == "slow rank":
            return (facts["ranks"], facts["part"]) == ([self.rank], self.part)
        if finding.code == "slowdown" and self.fault == "slowdown":
            return facts["part"] == self.part and self._is_at_onset(finding)
        return False

    def _is_consequence(self, finding):
        if finding.code == "slow-saves":  # of a habit, and not of the fault
            spent = [ranks[0] for ranks in self.steps[1 : finding.evidence["step"]]]
            share = sum(own["save"] for own in spent) / sum(sum(own.values()) for own in spent)
            return share >= 0.05 and abs(finding.evidence["share"] - share) <= 0.03
        if finding.code == "slowdown":
            return self.fault == "slow rank" and self._is_at_onset(finding)
        return finding.code == "waits-for-data" and (self.fault, self.part) == ("slowdown", "data")

    def _is_at_onset(self, finding):
        return abs(finding.evidence["step"] - self.onset) <= max(15, 2 / self.step_s)


def _account(step, total):
    parts_s = tuple(total.get(part.name.lower(), 0.0) for part in Part)
    return Account(SEES_READS | SEES_WAITS, step, sum(total.values()), parts_s)


def _row(rank, account):
    flags = RowFlag.ALIVE | RowFlag.STEPPING
    step_s = account.total_s / account.steps
    share = account.share(Part.RANKS)
    step = int(account.steps)
    return RankRow(rank, 1, step, Phase.STEP, None, 0, 0, step_s, step, 0, "none", 1, "R", flags, wait_share=share)
