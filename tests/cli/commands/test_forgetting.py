"""A standing coordinator forgets the runs that `zrun rm` and `zrun clean` delete, and no others."""

import shutil

import pytest
from tests.coordinator.conftest import eventually, serve, spec
from tests.support.coordinator.site import Site

from zrun.cli.main import main
from zrun.client import registry
from zrun.client.stored import read_state, read_verdict
from zrun.coordinator import recovery
from zrun.coordinator.commands import send_command
from zrun.core.run_dir import RunFolder
from zrun.decisions.events import Command

__all__ = ["serve"]


@pytest.fixture
def cluster(serve, monkeypatch):
    served = serve()
    monkeypatch.setenv("ZRUN_TOKEN", served.token)
    return served


@pytest.fixture
def add(cluster, tmp_path):
    def add(job, *, is_stopped=True):
        folder = RunFolder(tmp_path / job)
        cluster.submit(spec(job.partition("-")[0]), folder.root)
        registry.register(job, job.partition("-")[0], folder.root, coordinator=cluster.address)
        if is_stopped:
            cluster.post(f"/api/jobs/{job}/stop", {"now": True})
            # A sweep can write the final verdict before the last events, whose write would race with a deletion.
            eventually(lambda: read_state(folder) == "STOPPED" and '"finished"' in folder.events.read_text())
        return folder

    return add


def listed(cluster):
    return [job["job"] for job in cluster.get("/api/jobs")["jobs"]]


def registered():
    return [entry.job for entry in registry.list_runs()]


def restart(cluster):
    cluster.close()
    cluster.start(cluster.port)


@pytest.mark.parametrize("command", [["rm", "old"], ["clean", "--older-than", "0s"]], ids=["rm", "clean"])
def test_a_deleted_run_is_forgotten_for_good_and_a_missing_one_is_not(cluster, add, command):
    old = add("old-0000aa")
    shutil.rmtree(add("unmounted-0000aa").root)
    assert main([*command, "--dry-run"]) == 0
    assert listed(cluster) == ["unmounted-0000aa", "old-0000aa"]

    assert main([*command, "--yes"]) == 0
    assert listed(cluster) == registered() == ["unmounted-0000aa"]
    restart(cluster)
    assert listed(cluster) == ["unmounted-0000aa"]
    assert (old.root.exists(), old.removal_marker.exists()) == (False, False)


def test_a_coordinator_that_was_down_forgets_it_at_its_start(cluster, add, tmp_path, capsys):
    add("old-0000aa")
    cluster.kill()
    assert main(["rm", "old", "--yes"]) == 0
    assert "forgets the job at its next start" in capsys.readouterr().err
    marker = tmp_path / ".zrun-removed-old-0000aa"
    assert (registered(), marker.read_text()) == ([], "")

    restart(cluster)
    assert (listed(cluster), marker.exists()) == ([], False)
    add("new-0000aa")  # once this is committed, so is what came before it
    restart(cluster)
    assert listed(cluster) == ["new-0000aa"]


def test_a_coordinator_that_is_down_is_asked_only_once(cluster, add, capsys):
    add("one-0000aa")
    add("two-0000aa")
    cluster.kill()
    assert main(["clean", "--older-than", "0s", "--yes"]) == 0
    said = capsys.readouterr().err
    assert (said.count("no coordinator answers"), said.count("at its next start")) == (1, 2)
    restart(cluster)
    assert listed(cluster) == []


def test_rm_forgets_a_finished_run_whose_directory_is_gone(cluster, add, capsys):
    shutil.rmtree(add("old-0000aa").root)
    pending = add("pending-0000aa", is_stopped=False)
    # A write that is under way could create the directory again.
    eventually(lambda: read_verdict(pending)["reason"] == cluster.get(f"/api/jobs/{pending.job}")["reason"])
    pending.root.rename(pending.root.with_name("elsewhere"))
    assert main(["rm", "old", "pending", "--yes"]) != 0
    assert "pending-0000aa is PENDING" in capsys.readouterr().err
    assert listed(cluster) == registered() == ["pending-0000aa"]


def test_a_run_stays_if_a_checkpoint_is_pinned_or_only_a_copy_is_deleted(cluster, add, tmp_path):
    run = add("old-0000aa")
    copy = shutil.copytree(run.root, tmp_path / "copies" / run.job)
    for name in ("step-000010/weights", ".zrun/pins/step-000010.json"):
        (run.checkpoints / name).parent.mkdir(parents=True)
        (run.checkpoints / name).write_text("{}")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ZRUN_COORDINATOR", cluster.address)
        assert main(["rm", str(copy), "--yes"]) == 0
    assert main(["rm", "old", "--yes"]) == 0
    assert listed(cluster) == registered() == ["old-0000aa"]


def test_an_evicted_job_is_forgotten_once_its_directory_is_gone(tmp_path, monkeypatch):
    site = Site(tmp_path)
    send_command(site.cluster, site.cluster.jobs["toy-0001"], Command("stop_now", "test"))
    site.cluster.handle_commit(site.journal.n)
    site.file_writer.close()
    with site.client:
        assert site.client.post("/api/jobs/toy/forget", headers=site.bearer).status_code == 409
        site.cluster.jobs["toy-0001"].events_since_save = 0
        monkeypatch.setattr(recovery, "MAX_JOBS", 0)
        monkeypatch.setattr(recovery, "KEEP_FOUND_S", 0)
        recovery.evict_old_jobs(site.cluster)
        assert list(site.cluster.evicted.by_id) == ["toy-0001"]

        shutil.rmtree(site.folder)
        assert site.client.post("/api/jobs/toy/forget", headers=site.bearer).status_code == 202
        assert (site.get("/api/jobs").json()["total"], site.get("/api/jobs/toy-0001").status_code) == (0, 404)
