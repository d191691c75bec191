"""Which files outside the working directory and the script's folder stop a restart when they are edited."""

import sys
from pathlib import Path

import pytest
from tests.restart.edited_jobs import in_shell, job, make, read_in_library, use
from tests.worker.hooked import install

from zrun.core.storage import reads
from zrun.restart.edits.selection import InputSelection

__all__ = ["install", "job"]


@pytest.mark.parametrize(
    ("name", "read", "is_input"),
    [
        ("../conf/model/small.yaml", read_in_library, True),
        ("../.env", read_in_library, True),
        ("../prompts/system.txt", use, True),
        ("../hub/refs/main", read_in_library, False),
        ("../.bashrc", use, False),
        ("../.config/tool/settings.yaml", use, False),
        ("../.cache/tool/index.json", use, False),
        ("../lib/site-packages/tool/defaults.yaml", use, False),
        ("../models/config.json", use, False),
        ("../runs/parent/manifest.json", lambda name: reads.retry(Path(name).read_text), False),
    ],
)
def test_which_files_are_inputs(job, monkeypatch, name, read, is_input):
    monkeypatch.setenv("HF_HUB_CACHE", str(job.root / "models"))
    make(name)
    job.start()
    read(name)
    job.edit(name)
    job.stops(f"{Path(name).name} was edited") if is_input else job.restarts()


@pytest.mark.parametrize(
    ("project", "file", "is_input"),
    [
        ("/home/me/lab/src", "/mnt/configs/a.yaml", True),
        ("/home/me/.work/lab/src", "/home/me/.work/lab/conf/a.yaml", True),
        ("/workspace/src", "/workspace/conf/a.yaml", True),
        ("/opt/ml/code", "/opt/ml/input/config/hyperparameters.json", True),
        ("/opt/ml/code", "/opt/rocm/version.json", False),
        ("/tmp/lab", "/tmp/ray/ports.json", False),
        ("/home/me/lab", "/etc/hosts", False),
        ("/home/me/lab", "/proc/meminfo", False),
        ("/home/me/lab", "/var/run/secrets/token", False),
        ("/home/me/lab", f"{sys.prefix}/conda-meta/torch.json", False),
    ],
)
def test_the_machines_files_are_none(project, file, is_input):
    assert InputSelection([], [project]).may_be_input(file) == is_input


def test_a_rotating_secret_is_no_input(job):
    make("../secrets/..data/key.json")
    Path("../secrets/key.json").symlink_to("..data/key.json")
    job.start()
    use("../secrets/key.json")
    job.edit("../secrets/key.json")
    job.restarts()


def test_nor_is_the_output_of_a_helper(job):
    job.start()
    in_shell("echo 1 > ../status.json")
    use("../status.json")
    in_shell("echo 2 > ../status.json")
    job.restarts()


def test_nor_is_a_data_set_which_also_hides_no_settings(job):
    samples = [f"../data/{number}/sample.yaml" for number in range(70)]
    make(*samples)
    job.start()
    for name in samples:
        use(name)
    use("settings.yaml")
    job.edit(samples[0])
    job.restarts()
    job.edit("settings.yaml")
    job.stops("settings.yaml was edited", 3)
