"""A run directory that may end with its container gets a warning, and so does a requeued job without a run."""

from pathlib import Path

import pytest

from zrun.core.host.file_system import ends_with_container
from zrun.launch import lost_runs, runs
from zrun.launch.supervisor.slurm_job import SlurmJob

HOST_USERS = "         0          0 4294967295\n"


@pytest.mark.parametrize(
    ("root", "users", "expected"),
    [
        pytest.param("/ / rw master:1 - overlay overlay rw", HOST_USERS, True, id="docker"),
        pytest.param("/enroot/pyxis_7.0 / rw - xfs /dev/md0 rw", "0 1000 1\n", True, id="pyxis"),
        pytest.param("/@ / rw shared:1 - btrfs /dev/sda2 rw", HOST_USERS, False, id="subvolume"),
        pytest.param("/ / rw - ext4 /dev/sda2 rw", "0 1000 1\n", False, id="unshare"),
    ],
)
def test_only_a_containers_root_counts(tmp_path, root, users, expected):
    (tmp_path / "self").mkdir()
    (tmp_path / "self/mountinfo").write_text(f"2 1 0:1 {root}\n3 2 8:1 /data /my\\040volume rw - ext4 /dev/sdb rw\n")
    (tmp_path / "self/uid_map").write_text(users)
    assert ends_with_container(Path("/project/runs"), tmp_path) is expected
    assert not ends_with_container(Path("/my volume/runs"), tmp_path)


@pytest.mark.parametrize(
    ("mount", "expected"),
    [
        ("/var/lib/kubelet/pods/7/volumes/kubernetes.io~empty-dir/work /project rw - ext4 /dev/sda1 rw", True),
        ("/ /project rw - tmpfs tmpfs rw", True),
        ("/ /project rw - nfs4 server:/export rw", False),
        ("/of/the/host /project rw - tmpfs tmpfs rw", False),
    ],
)
def test_a_volume_may_end_with_its_container_too(tmp_path, mount, expected):
    (tmp_path / "self").mkdir()
    mounts = ["/ / rw - overlay overlay rw", mount, "/data /project/data rw - ext4 /dev/sdb rw"]
    (tmp_path / "self/mountinfo").write_text("".join(f"2 1 0:1 {line}\n" for line in mounts))
    assert ends_with_container(Path("/project/runs"), tmp_path) is expected
    assert not ends_with_container(Path("/project/data/runs"), tmp_path)


def test_a_chosen_directory_and_further_tasks_get_no_warning(monkeypatch):
    monkeypatch.setattr(lost_runs, "ends_with_container", lambda _: True)
    folder = Path("/project/runs")
    (warning,) = lost_runs.find_warnings(folder, is_chosen=False)
    assert "--run-dir" in warning
    assert not any(lost_runs.find_warnings(folder, is_chosen=True))
    monkeypatch.setenv("SLURM_PROCID", "1")
    assert not any(lost_runs.find_warnings(folder, is_chosen=False))


@pytest.mark.parametrize(("requeues", "earlier_job", "warns"), [(0, "", 0), (1, "", 1), (1, "6", 1), (1, "7", 0)])
def test_a_requeued_job_says_that_it_has_no_run(tmp_path, monkeypatch, requeues, earlier_job, warns):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_RESTART_COUNT", str(requeues))
    if earlier_job:
        runs.write_job(runs.make_folder(tmp_path / "runs", "train"), {}, "", SlurmJob(earlier_job))
    warnings = lost_runs.find_warnings(tmp_path / "runs", is_chosen=True)
    assert "".join(warnings).count("has no run of it") == warns
