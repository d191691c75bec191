"""What an agent reports at an attempt's start and end."""

from typing import Any


def start(agent: Any, kit: Any, job: str, attempt: int = 1) -> Any:
    """Obey the order to run until every rank has completed a step."""
    order = agent.order(job, lambda o: o.run is not None and o.run.attempt == attempt)
    agent.report(job, doing=kit.Doing.STARTING, attempt=attempt, seen=attempt)
    agent.report(job, doing=kit.Doing.RUNNING, attempt=attempt, seen=attempt, rows=kit.rows(1), resumed_step=0)
    return order


def end(agent: Any, kit: Any, job: str, attempt: int) -> None:
    agent.order(job, lambda o: o.release)
    del agent.jobs[job]
    agent.report()


def failure(rank: int = 1) -> dict[str, Any]:
    return {
        "rank": rank,
        "node": "n1",
        "kind": "raised",
        "at": 12.5,
        "exit_code": 1,
        "exception": "ValueError",
        "message": "bad sample",
        "where": "data.py:10",
        "traceback": "Traceback …\nValueError: bad sample",
        "step": 4,
        "batch": "e0-s000004-00000007",
        "last_lines": ["loss 1.0", "hunter22-secret"],
    }
