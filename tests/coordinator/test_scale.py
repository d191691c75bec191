"""Runs benchmarks/scale.py with 200 agents."""

import asyncio
from pathlib import Path

import pytest
from benchmarks.scale import measure, start

TIMES_THE_FLOOR = 3.0
"""CPU time of the coordinator for a report, in that of a web server that reads the same reports and drops them."""


@pytest.mark.long
def test_every_agent_gets_its_order_though_one_does_not_read_and_reports_are_cheap(tmp_path: Path) -> None:
    cluster = start(tmp_path)
    try:
        found = asyncio.run(measure(cluster, agents=200, per_job=50, seconds=4.0))
    finally:
        cluster.end()
    assert (found["one_job_told"], found["all_jobs_told"]) == (50, 149), "all but the one that does not read"
    assert found["times_the_floor"] < TIMES_THE_FLOOR, found
