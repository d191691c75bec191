"""Under a framework, zrun's own checkpoint is a cache: a job that fits on its disk under torchrun fits under zrun."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long
SCRIPT = Path(__file__).parent / "scripts" / "quota.py"
ANNOUNCED = "zrun: zrun's checkpoint is in"
GAVE_WAY = "zrun has deleted its own checkpoint (12.1 MiB)"


@pytest.fixture
def train(make_job, tmp_path):
    """`train(script_arguments, *settings)` runs the one-word command, and returns the job, its output and its record."""
    mounts = []

    def run(arguments, *settings, nproc=1, quota_mib=0, **variables):
        job = make_job(str(SCRIPT), env=variables | {"RECORD": str(tmp_path / "record")})
        command = ["--standalone", f"--nproc-per-node={nproc}", str(SCRIPT), *arguments.split()]
        if quota_mib:
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={quota_mib}m", "quota", job.folder], check=True)
            mounts.append(job.folder)
            reference = job.env | {"RECORD": str(tmp_path / "reference")}
            torchrun = [sys.executable, "-m", "torch.distributed.run", *command]
            subprocess.run(torchrun, cwd=job.folder, env=reference, check=True)
            subprocess.run(["rm", "-r", *job.folder.iterdir()], check=True)
        done = job.zrun(*(f"--set={one}" for one in settings), *command, timeout=100)
        assert done.returncode == 0, done.stderr
        record = lines(tmp_path / "record")
        if quota_mib:
            assert record[-1]["weights"] == lines(tmp_path / "reference")[-1]["weights"]
        assert job.verdict["resume_risks"] == []
        assert [one["step"] for one in job.verdict["checkpoints"] if one["tier"] == "disk"] == on_disk(job)
        return job, done.stdout + done.stderr, {one["when"]: one["held"] for one in record}

    yield run
    for folder in mounts:
        subprocess.run(["umount", "--lazy", folder], check=True)


def lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def on_disk(job):
    return sorted(int(path.name[5:]) for path in job.run_dir.glob("checkpoints/step-*"))


def test_one_is_kept_and_none_once_the_framework_has_saved_the_last_step(train):
    job, output, held = train("trainer 13", "checkpoint.every=5steps")
    assert [held[step] for step in (5, 6, 11, 16, 21, 26, "trained")] == [[], [5], [10], [15], [20], [25], []]
    assert (output.count(ANNOUNCED), "takes 12.1 MiB" in output, "zrun: warning" in output) == (1, True, False), output
    assert on_disk(job) == []


def test_as_the_only_copy_on_disk_it_stays_until_the_job_has_succeeded(train):
    job, _, held = train("lightning 0", "checkpoint.every=20steps")
    assert (held["trained"], on_disk(job)) == ([20], [])


@pytest.mark.system("root")
@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_it_gives_way_to_the_frameworks_save_without_a_restart(train, framework):
    """The framework holds two checkpoints for a moment."""
    job, output, held = train(f"{framework} 15", "checkpoint.every=10steps", quota_mib=32)
    assert (held[30], held["trained"]) == ([10], [])
    assert job.verdict["incidents"] == []
    assert GAVE_WAY in output, output


@pytest.mark.system("root")
def test_it_gives_way_to_the_export_after_the_training(train):
    job, output, held = train("trainer 0", "checkpoint.every=20steps", "restart.max_restarts=0", quota_mib=15)
    assert (held["trained"], job.verdict["incidents"]) == ([20], [])
    assert GAVE_WAY in output, output


@pytest.mark.system("root")
def test_after_any_other_write_the_job_resumes_from_memory_and_writes_no_more(train):
    job, output, held = train(
        "trainer 0", "checkpoint.every=5steps", "checkpoint.memory_every=2steps", nproc=2, quota_mib=32, APPEND="13:24"
    )
    assert [one["class"] for one in job.verdict["incidents"]] == ["disk"]
    assert job.verdict["attempts"][1]["resumed_from"]["tier"] == "memory"
    assert GAVE_WAY in output, output
    assert [held[step] for step in range(13, 31)] == [[]] * 18
