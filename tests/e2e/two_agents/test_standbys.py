"""A restart over two nodes from standbys: on both, in the very world that torchrun gives, with the store at rank 0."""

import json
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tests.e2e.conftest import SCRIPTS
from tests.e2e.two_agents.conftest import Cluster
from tests.support.e2e.standbys import OF_THE_ATTEMPT

pytestmark = [pytest.mark.e2e, pytest.mark.cold]
SCRIPT = f"{SCRIPTS / 'shown_steps.py'} 5 one 'two  words'"
WITH = "standby: {paced: false}\n"
OF_THE_COMMAND = {"ZRUN_COMMAND", "ZRUN_COMMAND_DIR"}
"""A node's only rank may call a launcher. It gets a token and a folder for that, which are new in each attempt."""


def facts(into: Path, attempt: int, rank: int) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((into / f"attempt-{attempt}-rank-{rank}.json").read_text())
    return found


@pytest.mark.long
def test_a_killed_rank_comes_back_from_standbys_on_both_nodes(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    cluster = make_cluster("a", "b")
    into = tmp_path / "into"
    into.mkdir()
    cluster.env |= {"E2E_INTO": str(into)}
    cluster.env.pop("OMP_NUM_THREADS")
    job = cluster.job(SCRIPT, nproc=1, extra=WITH)
    job.start()
    job.until("standbys", lambda: all(f'"ready": [{rank}]' in cluster.log(node) for rank, node in enumerate("ab")), 180)
    os.kill(job.workers("b")[1], signal.SIGKILL)
    assert job.finish() == 0, job.story()
    assert all('"launcher": "standbys' in cluster.log(node) for node in "ab")
    assert len(job.verdict["attempts"]) == 2, job.story()
    for rank in (0, 1):
        found_the_same(into, rank, {"ZRUN_PEERS", *OF_THE_COMMAND})
        assert any(line["msg"] == f"the end of rank {rank}" for line in job.log_lines(2, rank))


def found_the_same(into: Path, rank: int, but_for: set[str]) -> None:
    """In attempt 2, from a standby, as in attempt 1 from torchrun."""
    cold, warm = facts(into, 1, rank), facts(into, 2, rank)
    assert cold["env"].keys() == warm["env"].keys()
    assert {name for name in cold["env"] if cold["env"][name] != warm["env"][name]} <= OF_THE_ATTEMPT | but_for
    assert {k: v for k, v in cold.items() if k != "env"} == {k: v for k, v in warm.items() if k != "env"}


@pytest.mark.long
def test_a_spare_replaces_a_lost_node_using_its_standbys(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    cluster = make_cluster("a", "b", "c")
    into = tmp_path / "into"
    into.mkdir()
    cluster.env |= {"E2E_INTO": str(into)}
    cluster.env.pop("OMP_NUM_THREADS")
    job = cluster.job(SCRIPT, nproc=2, extra=f"placement: {{spares: 1}}\n{WITH}")
    job.start()
    job.wait_for_step(1)
    first, lost = job.status()["attempts"][0]["nodes"]
    (spare,) = {"a", "b", "c"} - {first, lost}
    ready = {first: "[0, 1]", spare: "[0, 1]"}
    job.until("standbys", lambda: all(f'"ready": {ranks}' in cluster.log(node) for node, ranks in ready.items()), 180)
    assert {node["node"]: node["state"] for node in job.status()["nodes"]}[spare] == "spare"
    cluster.kill(lost)
    assert job.finish() == 0, job.story()
    assert [attempt["nodes"] for attempt in job.verdict["attempts"]] == [[first, lost], [first, spare]]
    (began,) = cluster.events(spare, "starting ranks")
    assert began["launcher"] == "standbys", "without making them first"
    for rank in range(4):
        found_the_same(into, rank, {"ZRUN_PEERS", "ZRUN_MEMORY", "PYTHONPATH"} if rank > 1 else {"ZRUN_PEERS"})
