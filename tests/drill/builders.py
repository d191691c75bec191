"""Builds synthetic traces and run results for drill tests."""

from pathlib import Path
from typing import Any

from zrun.drill.runs import RunResult
from zrun.drill.traces import RunTrace


def traced(*attempts: tuple[int, int], ranks: int = 2, session: bool = True, **other: Any) -> RunTrace:
    """Each attempt from its first to its last step, a second a step. `loss_at={(rank, step): text}` says otherwise.

    `batch_at` likewise; `weights`: of every rank at the end; `stop={rank: step}`: the rank's last one in attempt 1.
    """
    found = RunTrace()
    at = 0.0
    for number, (first, last) in enumerate(attempts, 1):
        for rank in range(ranks):
            found.take({"pid": 100 * number + rank, "world_size": ranks, "rank": rank}, number, rank)
        for step in range(first, last + 1):
            at += 1.0
            for rank in range(ranks):
                if number == 1 and step > other.get("stop", {}).get(rank, last):
                    continue
                batch = other.get("batch_at", {}).get((rank, step), f"e0-s{step:06d}-0000000{step % 10}")
                loss = other.get("loss_at", {}).get((rank, step), repr(1.0 / step))
                parts = {"samples": {"": batch}, "rates": {"": "0.1"}, "losses": {"loss": loss}}
                line = {"at": at, "step": step, "session": session, "metrics": other.get("metrics", {})}
                found.take(line | {"parts": parts}, number, rank)
    for rank in range(ranks):
        state = other.get("weights", {"model/w": "aa", "optimizer/w": "bb"})
        found.take({"ended": attempts[-1][1], "state": state}, len(attempts), rank)
    return found


def plain(*attempts: tuple[int, int], **changed: tuple[int, int]) -> RunTrace:
    """One rank without a Session. `rates=(attempt, step)` has other rates from there on, and so do the other aspects."""
    found = RunTrace()
    for number, (first, last) in enumerate(attempts, 1):
        found.take({"pid": number, "world_size": 1}, number, 0)
        found.take({"tensors": {"Net": ["bias", "weight"]}, "unread": []}, number, 0)
        for step in range(first, last + 1):
            value = dict.fromkeys(("samples", "rates", "losses", "weights"), step)
            value |= {what: 99 for what, since in changed.items() if (number, step) >= since}
            weights = {"Net": f"digest{value['weights']}:00{value['weights']:02}"}
            parts = {"samples": {"": [str(value["samples"])]}, "rates": {"": str(value["rates"])}, "weights": weights}
            found.take({"at": step, "step": step, "session": False, "parts": parts}, number, 0)
            found.take({"losses_of": step, "losses": {"loss": str(value["losses"])}}, number, 0)
    return found


def ran(found: RunTrace, *, state: str = "SUCCEEDED", **other: Any) -> RunResult:
    """`incidents`, `attempts`, `events`, `came` as they are in the run's folder."""
    verdict = {
        "state": state,
        "reason": "because",
        "incidents": other.get("incidents", []),
        "attempts": other.get("attempts", [{"attempt": 1, "resumed_from": None}]),
    }
    return RunResult(
        other.get("name", "disturbed"),
        0,
        12.0,
        found,
        Path("disturbed.log"),
        None,
        verdict,
        other.get("events", []),
        other.get("came", {}),
        has_timed_out=other.get("too_long", False),
    )


def incident(number: int = 1, **other: Any) -> dict[str, Any]:
    return {
        "id": number,
        "class": "crash",
        "rank": 1,
        "ranks": [1],
        "attempt": number,
        "suspicion": False,
        "batch": None,
        "headline": "rank 1: killed by SIGKILL (step 5)",
        "detected_s": 0.03,
        "recovered_s": 1.0,
        "steps_lost": 0,
        "at": None,
    } | other
