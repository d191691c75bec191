"""A job on several hosts, and where its attempts ran."""

from tests.e2e.conftest import SCRIPTS
from tests.e2e.two_agents.conftest import ClusterJob


def toy(steps: int, pause: float = 0.1) -> str:
    return f"{SCRIPTS / 'toy.py'} --steps {steps} --pause {pause}"


def placements(job: ClusterJob) -> list[list[str]]:
    return [attempt["nodes"] for attempt in job.verdict["attempts"]]


def on(job: ClusterJob, node: str) -> list[int]:
    return list(job.workers(node).values())
