"""Under random faults, jobs never share a GPU or an exclusive node."""

from pathlib import Path

import pytest
from tests.simulation.shared import SimulatedCluster, bad_day
from tests.simulation.world import BrokenInvariantError

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord

DAYS = 10
TRIES = 60


def many_days(folder: Path, days: int) -> None:
    for seed in range(days):
        (folder / str(seed)).mkdir()
        with SimulatedCluster(folder / str(seed), 3, gpus=4) as cluster:
            bad_day(cluster, seed)


def test_jobs_never_share_a_resource_under_faults(tmp_path: Path, sample) -> None:
    many_days(tmp_path, len(sample(range(DAYS))))


@pytest.mark.long
def test_the_simulation_detects_a_job_that_gets_reports_of_foreign_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zrun.coordinator.cluster.cluster.DEAD", frozenset())
    with pytest.raises(BrokenInvariantError, match="side by side"):
        many_days(tmp_path, TRIES)


def test_the_simulation_detects_a_finished_job_that_trusts_stale_node_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def untold(_cluster: Cluster, job: JobRecord) -> None:
        job.allocated_nodes.clear()

    monkeypatch.setattr(Cluster, "revoke_all_nodes", untold)
    with pytest.raises(BrokenInvariantError, match="side by side"):
        many_days(tmp_path, TRIES)
