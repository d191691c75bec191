"""A job is listed, found and resumed however many came after it."""

import pytest
from tests.support.coordinator.site import TOKEN, Site

from zrun.client.http import Client
from zrun.client.lookup import find
from zrun.coordinator import recovery
from zrun.coordinator.cluster.evicted import EvictedJob
from zrun.coordinator.commands import send_command, submit_job
from zrun.core.errors import NotFoundError, UsageError
from zrun.decisions.events import Command, Submitted
from zrun.spec.job import JobSpec, spec_to_dict

ADDRESS = "http://127.0.0.1:7777"
SWEEP = [f"member-{number:06x}" for number in range(230)]


def add(site, job, ending, run=("x.py",)):
    spec = JobSpec(name=job.partition("-")[0], run=list(run))
    submit_job(site.cluster, Submitted(job, spec_to_dict(spec), str(site.folder.with_name(job))))
    send_command(site.cluster, site.cluster.jobs[job], Command(ending, "test"))
    site.cluster.handle_commit(site.journal.n)


def evict(site):
    for job in site.cluster.jobs.values():
        job.events_since_save = 0
    for _ in range(10):
        recovery.evict_old_jobs(site.cluster)


@pytest.fixture
def crowded(tmp_path, monkeypatch):
    """The pending toy-0001, a preempted and a stopped job, and then a sweep. Clients reach it without a socket."""
    site = Site(tmp_path)
    add(site, "long-0000aa", "preempt", run=["x.py", "--api-key", "hunter2hunter2"])
    add(site, "halted-0000aa", "stop_now")
    for job in SWEEP:
        add(site, job, "stop_now")
    monkeypatch.setattr(recovery, "MAX_JOBS", 3)
    evict(site)
    assert list(site.cluster.jobs) == ["toy-0001", *SWEEP[-2:]]

    def call(_client, _method, path, *, params):
        return site.get(path, **{key: value for key, value in params.items() if value is not None}).json()

    monkeypatch.setattr(Client, "call", call)
    with site.client:
        yield site
    site.file_writer.close()


def listed(**filters):
    with Client(ADDRESS, TOKEN) as client:
        return [job["job"] for job in client.jobs(**filters)]


def test_the_list_has_every_job_in_order(crowded):
    expected = [*reversed(SWEEP), "halted-0000aa", "long-0000aa", "toy-0001"]
    assert listed() == expected
    assert crowded.get("/api/jobs/halted").status_code == 200  # which restores it
    assert listed() == expected
    assert crowded.get("/api/jobs", limit=1).json()["total"] == len(expected)


@pytest.mark.usefixtures("crowded")
def test_the_filters_reach_old_jobs():
    assert listed(name="long") == listed(state="preempted") == listed(q="LONG x.py") == ["long-0000aa"]
    assert listed(state="PENDING,PREEMPTED") == ["long-0000aa", "toy-0001"]
    assert listed(name="member") == SWEEP[::-1]
    assert listed(name="lon") == listed(name="long", state="STOPPED") == []


def test_a_page_decodes_only_its_own_jobs_and_restores_none(crowded, monkeypatch):
    decoded = []
    summary = EvictedJob.summary
    monkeypatch.setattr(EvictedJob, "summary", lambda job: decoded.append(job.id) or summary(job))
    crowded.get("/api/jobs", skip=10, limit=2)
    assert (decoded, len(crowded.cluster.jobs)) == ([SWEEP[-11], SWEEP[-12]], 3)


@pytest.mark.usefixtures("crowded")
def test_a_command_finds_an_old_job_by_id_name_or_prefix():
    meanings = {None: SWEEP[-1], "member": SWEEP[-1], "toy-0001": "toy-0001", "long": "long-0000aa"}
    meanings["hal"] = "halted-0000aa"
    assert {argument: find(argument, ADDRESS).job for argument in meanings} == meanings
    with pytest.raises(UsageError, match="matches 230 jobs"):
        find("member-", ADDRESS)
    with pytest.raises(NotFoundError):
        find("other", ADDRESS)


@pytest.mark.parametrize("job", ["long-0000aa", "halted-0000aa"])
def test_an_evicted_job_resumes(crowded, job):
    [before] = crowded.get("/api/jobs", matching=job).json()["jobs"]
    assert crowded.get(f"/api/jobs/{job}").json()["state"] == before["state"]
    evict(crowded)
    assert crowded.cluster.jobs[job].summary() == before, "a request may still be using the record"

    assert crowded.client.post(f"/api/jobs/{job}/resume", json={}, headers=crowded.bearer).status_code == 202
    assert listed(state="PENDING") == [job, "toy-0001"]


def test_an_evicted_job_keeps_its_id_and_hides_its_credentials(crowded):
    body = {"spec": spec_to_dict(JobSpec(name="long", run=["x.py"])), "run_dir": str(crowded.folder / "long-0000aa")}
    assert "already submitted" in crowded.client.post("/api/jobs", json=body, headers=crowded.bearer).text
    assert "hunter2hunter2" in crowded.cluster.evicted.guessed_secrets
    assert "hunter2" not in crowded.get("/api/jobs", name="long").text
