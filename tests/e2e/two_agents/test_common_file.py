"""Two nodes write the script's checkpoint to one file."""

from collections.abc import Callable

import pytest
from tests.e2e.conftest import SCRIPTS
from tests.e2e.two_agents.conftest import Cluster

pytestmark = [pytest.mark.e2e, pytest.mark.long]


def test_the_restart_resumes_from_it_and_the_job_is_warned_once(make_cluster: Callable[..., Cluster]) -> None:
    job = make_cluster("a", "b").job(str(SCRIPTS / "unedited/each_node_saves.py"))
    assert job.run("-d") == 0, job.story()
    job.wait_for_state("SUCCEEDED", within_s=150)
    assert [attempt["first_step"] for attempt in job.status()["attempts"]] == [1, 16], job.story()
    ledger = "".join(path.read_text() for path in job.run_dir.glob("node-*/saved-work.jsonl"))
    assert ledger.count('"warned-of-writers"') == 1
