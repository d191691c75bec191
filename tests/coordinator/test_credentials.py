"""A standing coordinator keeps a job's credentials in its journal, and none in the run."""

import asyncio

import pytest
from tests.simulation.shared import SimulatedCluster

from zrun.coordinator.commands import Commands
from zrun.coordinator.jobs.saved_state import decode_state, encode_state
from zrun.spec.job import JobSpec, spec_to_dict

VALUE = "a-made-up-credential"
SHELL = {
    "MYSQL_PWD": VALUE.upper(),
    "HF_TOKEN": f"{VALUE}-of-the-shell",
    "DB": "mysql://me:pw-of-db@host",
    "BINARY_PASSWORD": "abcd\udcff",
}


def fields(value):
    return spec_to_dict(JobSpec("toy", ["x.py", "--hub_token", value, "--password", "admin"], nproc_per_node=1))


@pytest.fixture
def sim(tmp_path):
    with SimulatedCluster(tmp_path, 1) as sim:
        yield sim


def request(sim, call):
    async def committed(_number):
        sim.commit()

    sim.cluster.until_committed = committed
    asyncio.run(call(Commands(sim.cluster, embedded=False)))
    sim.passes(8.0)


@pytest.fixture
def job(sim):
    folder = str(sim.folder / "toy-0001")
    request(sim, lambda commands: commands.submit(fields(VALUE), folder, SHELL, {}, fresh=False))
    return sim.cluster.jobs["toy-0001"]


def check(sim, value):
    """Check the job under this coordinator and under its successor."""
    for _ in range(2):
        job = sim.cluster.jobs["toy-0001"]
        config = sim.cluster.environments.build_job_config(job).merge_binary()
        assert (config.spec["run"], config.env, job.missing_secrets) == (fields(value)["run"], SHELL, [])
        assert list(config.secrets.values()) == [value]
        assert job.redactor.text(f"/home/admin {value}") == "/home/admin [secret]"

        sim.file_writer.drain(600.0)
        stored = "".join(path.read_text() for path in job.folder.root.rglob("*") if path.is_file())
        assert [word for word in (VALUE, VALUE.upper(), value, "admin", "pw-of-db") if word in stored] == []
        sim.coordinator_begins()


def test_a_submitted_job_has_its_credentials_after_the_coordinators_restart(sim, job):
    assert sim.on(job)
    check(sim, VALUE)


@pytest.mark.parametrize("new_value", [None, "another-made-up-one"])
def test_a_resume_keeps_or_replaces_them(sim, job, new_value):
    sim.tell(job, "stop_now")
    sim.passes(8.0)
    options = {"spec": fields(new_value) if new_value else spec_to_dict(job.spec)}
    request(sim, lambda commands: commands.execute(job, "resume", "a person", options=options))
    assert (new_value or VALUE) in decode_state(encode_state(job.saved_state())).submitted.credentials.values()
    check(sim, new_value or VALUE)


def test_a_job_that_has_stored_them_resumes_unchanged(sim):
    job = sim.submit("old", env={"HF_TOKEN": VALUE})
    before = job.spec
    sim.tell(job, "stop_now")
    sim.passes(8.0)
    request(sim, lambda commands: commands.execute(job, "resume", "a person", options={"spec": spec_to_dict(before)}))
    assert job.spec == before
