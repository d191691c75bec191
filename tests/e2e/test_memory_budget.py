"""zrun gives up the host memory that it holds when training needs it."""

import pytest
from tests.e2e.conftest import SCRIPTS
from tests.support.e2e.memory_limit import TOPS, group, start_in  # noqa: F401 - a fixture

pytestmark = pytest.mark.e2e
STATE = 64 << 20


def needs_memory(make_job, when):
    return make_job(f"{SCRIPTS / 'needs_memory.py'} {when}", nproc=1, memory="2 steps", extra="watchdog: off\n")


def held(job):
    return job.status()["nodes"][0]["held_memory"]


@pytest.fixture
def roomy(group):  # noqa: F811
    """A cgroup in which the snapshots fit beside the smallest reserve."""
    (group / TOPS[group.parent]).write_text(f"{3 << 30}\n")
    return group


def wait_for_two_snapshots(job):
    job.wait_for_step(12)
    job.until("two snapshots", lambda: held(job)["snapshots"] >= 2 * STATE)


def test_after_a_host_oom_the_next_attempt_starts_without_snapshots_and_resumes_from_disk(make_job):
    job = needs_memory(make_job, "imitated")
    job.start()
    wait_for_two_snapshots(job)
    assert "of host memory on" in job.zrun("status").stdout
    (job.folder / "go").touch()
    assert job.finish() == 0, job.story()
    assert [incident["class"] for incident in job.verdict["incidents"]] == ["crash", "oom"]
    assert job.verdict["attempts"][2]["resumed_from"]["tier"] == "disk"
    assert "starts with 0 MiB" in [line["msg"] for line in job.log_lines(3, 0)]
    assert "the job has run out of host memory" in job.output()


@pytest.mark.long
def test_snapshots_stay_within_a_slurm_allocation_that_no_cgroup_enforces(make_job):
    allocation = {"SLURM_JOB_ID": "4242", "SLURM_MEM_PER_NODE": "600"}
    job = make_job(f"{SCRIPTS / 'needs_memory.py'} imitated", nproc=1, memory="2 steps", env=allocation)
    (job.folder / "go").touch()
    assert job.run() == 0, job.story()
    assert "there is too little host memory" in job.output()
    assert "starts with 0 MiB" in [line["msg"] for line in job.log_lines(2, 0)]


@pytest.mark.long
@pytest.mark.system("root")
def test_a_step_that_fills_the_cgroup_gets_the_memory_of_the_snapshots(make_job, roomy):
    job = needs_memory(make_job, "step")
    start_in(roomy, job)
    wait_for_two_snapshots(job)
    (job.folder / "go").touch()
    assert job.finish() == 0, job.story()
    assert job.verdict["incidents"] == []
    assert "gives up its snapshots" in job.output()


@pytest.mark.long
@pytest.mark.system("root")
def test_snapshots_leave_room_for_a_setup_that_barely_fits_the_cgroup(make_job, roomy):
    job = needs_memory(make_job, "setup")
    start_in(roomy, job)
    job.until("the peak", (job.folder / "loaded").exists)
    at = job.status()["now_s"]
    job.until("a report from the peak", lambda: (now := job.status())["now_s"] - now["nodes"][0]["heard_s"] > at + 1)
    (job.folder / "seen").touch()
    (job.folder / "go").touch()
    assert job.finish() == 0, job.story()
    assert [incident["class"] for incident in job.verdict["incidents"]] == ["crash"]
    assert job.verdict["attempts"][1]["resumed_from"]["tier"] == "disk"
