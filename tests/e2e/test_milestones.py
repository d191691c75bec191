"""Two ranks fill a real, small disk with the milestones of every 1,000th step."""

import subprocess

import pytest
from tests.e2e.conftest import SCRIPTS

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.system("root")]

SCRIPT = str(SCRIPTS / "many_milestones.py")


@pytest.fixture
def disk(tmp_path):
    """It has room for seven checkpoints."""
    (folder := tmp_path / "disk").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=15m", "zrun-test", folder], check=True)
    yield folder
    subprocess.run(["umount", "--lazy", folder], check=True)


def launch(job, disk, *options):
    settings = [f"--set=checkpoint.dir={disk}/checkpoints", "--set=standby.enabled=false", *options]
    return job.zrun(*settings, "--standalone", "--nproc-per-node=2", "--max-restarts=0", SCRIPT, timeout=200)


def steps_on(disk):
    return sorted(int(folder.name.removeprefix("step-")) for folder in disk.glob("checkpoints/step-*"))


def test_the_oldest_make_room_for_the_saves_and_for_the_written_snapshot(make_job, disk):
    job = make_job(SCRIPT, env={"FAIL_AT": "7200"})
    done = launch(job, disk, "--set=checkpoint.memory_every=100 steps")
    assert done.returncode == 100, done.stderr
    assert "zrun has deleted the checkpoint of step 1000, which only the default" in done.stderr
    assert "failed; training continues" not in done.stderr
    assert "zrun deleted the older checkpoints of these steps: 3000" in " ".join(done.stderr.split())
    assert steps_on(disk) == [4000, 5000, 6000, 6500, 7000, 7100]
    assert [saved["step"] for saved in job.verdict["checkpoints"] if saved["tier"] == "disk"] == steps_on(disk)


def test_an_explicit_value_that_equals_the_default_keeps_them(make_job, disk):
    done = launch(make_job(SCRIPT), disk, "--set=checkpoint.keep.every=1000")
    assert "disk full" in done.stderr
    assert "has deleted" not in done.stderr
    assert steps_on(disk) == [1000, 2000, 3000, 4000, 4500, 5000, 5500]
