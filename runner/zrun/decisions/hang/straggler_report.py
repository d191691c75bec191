"""Describes a rank, node or pipeline stage that is slower than its peers, as a sentence and as JSON."""

from dataclasses import dataclass
from typing import Any, Final

from zrun.core.strings.formatting import format_ranks
from zrun.wire.findings import Finding

CODE: Final = "straggler"
PARTS: Final = {
    "data": "waiting for data",
    "rest": "in the script's own work",
    "unknown": "in reads that may overlap GPU work",
}
"""The kinds of work in which a straggler may lose its time, with the words for each in a message."""


@dataclass(frozen=True, slots=True)
class Straggler:
    """A slow rank, node or stage.

    Over `steps` steps, it was `factor` times as slow as its peers, which waited for it `lost_time_share` of the time.
    """

    ranks: tuple[int, ...]
    node: str
    factor: float
    lost_time_share: float
    steps: int
    throttling_description: str = ""
    """Which GPUs of its node the driver has slowed down, and why."""
    slow_part: str = ""
    """The key of PARTS where most of its extra time goes. Empty if the ranks do not break their time down."""
    extra_s: float = 0.0
    """How much longer than its peers it spends on that part in each step."""
    stages: tuple[int, ...] = ()
    """Set if `ranks` are all the ranks of these pipeline stages. `node` is then that of the first."""

    @property
    def who(self) -> str:
        if self.stages:
            return f"pipeline stage {' and '.join(map(str, self.stages))}"
        return f"rank {self.ranks[0]}" if len(self.ranks) == 1 else f"node {self.node}"

    @property
    def text(self) -> str:
        who = f"{self.who} ({format_ranks(self.ranks)})" if self.stages else self.who
        peers = "the other stages" if self.stages else "its peers"
        # Do not call it slow if it waits for data: it may be as fast as the others, and read for all of them.
        if self.slow_part == "data":
            return (
                f"{who} spends {self.extra_s * 1e3:.0f} ms more per step waiting for data than {peers}, over "
                f"{self.steps} steps; they wait for it {self.lost_time_share:.0%} of the time"
            )

        clauses = (
            f"{who} is {self.factor:.2g} x as slow as {peers} over {self.steps} steps",
            self.slow_part and f"it spends {self.extra_s * 1e3:.0f} ms more per step {PARTS[self.slow_part]}",
            f"they wait for it {self.lost_time_share:.0%} of the time",
            "it may have more work than they do" if self.stages else "",
            self.throttling_description,
        )
        return "; ".join(filter(None, clauses))

    def to_finding(self, *, over: bool = False) -> Finding:
        """Return the warning for the user. With `over`, it withdraws the earlier warning."""
        evidence = {key: value for key, value in self.to_dict().items() if key not in {"who", "text"}}
        return Finding("slow", CODE, self.text, subject=self.who, evidence=evidence, over=over)

    def to_dict(self) -> dict[str, Any]:
        return {
            "ranks": list(self.ranks),
            "node": self.node,
            "factor": round(self.factor, 2),
            "lost": round(self.lost_time_share, 3),
            "steps": self.steps,
            "throttled": self.throttling_description,
            "part": self.slow_part or None,
            "who": self.who,
            "text": self.text,
        }
