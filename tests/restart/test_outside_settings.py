"""Which files outside the working directory and the script's folder stop a restart when they are edited."""

import sys
from pathlib import Path

import pytest
from tests.restart.edited_jobs import in_shell, job, make, read_in_library, use
from tests.worker.hooked import install

from zrun.core.storage import reads
from zrun.restart.inputs import callers
from zrun.restart.inputs.selection import InputSelection

__all__ = ["install", "job"]


@pytest.mark.parametrize(
    ("name", "read", "is_input"),
    [
        ("../conf/model/small.yaml", read_in_library, True),
        ("../.env", read_in_library, True),
        ("../prompts/system.txt", use, True),
        ("../README.md", read_in_library, False),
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
    ("root", "file", "is_input"),
    [
        ("home/lab/src", "home/lab/conf/a.yaml", True),
        ("home/.work/lab/src", "home/.work/lab/conf/a.yaml", True),
        ("home/repository/tools/vision", "home/repository/conf/a.yaml", True),
        ("home/lab", "home/tokens/key.json", False),
        ("home/lab", "home/.bashrc", False),
        ("home/lab/src", "vault/secrets/token", False),
        ("home/lab/src", "data/index.json", False),
        ("scratch/repository", "scratch/results.json", False),
        ("common/lab", "common/ray/ports.json", False),
        ("opt/lab", "opt/conda/conda-meta/torch.json", False),
    ],
)
def test_only_the_projects_files_are_inputs(tmp_path, monkeypatch, root, file, is_input):
    for folder in (root, "common", "home/.git", "home/repository/.git", "scratch/repository/.git"):
        (tmp_path / folder).mkdir(parents=True, exist_ok=True)
    (tmp_path / "common").chmod(0o1777)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setattr(sys, "prefix", str(tmp_path / "opt/conda"))
    assert InputSelection([], [str(tmp_path / root)]).may_be_input(str(tmp_path / file)) == is_input


def test_a_file_outside_the_project_costs_no_look_at_the_stack(job, monkeypatch):
    job.start()
    looks = []
    monkeypatch.setattr(callers, "find_site", lambda: looks.append(1))
    job.steps.append(1)
    use("/etc/passwd")
    assert not looks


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


def test_a_data_set_hides_no_settings(job):
    samples = [f"../data/{number}/sample.yaml" for number in range(70)]
    make(*samples)
    job.start()
    for name in samples:
        use(name)
    use("settings.yaml")
    job.outside()
    Path(samples[0]).unlink()
    job.restarts()
    job.edit("settings.yaml")
    job.stops("settings.yaml was edited", 3)


@pytest.fixture
def shared(job, tmp_path_factory):
    """A folder outside the project, which the command names."""
    folder = tmp_path_factory.mktemp("shared")
    make(folder / "results.json", folder / "named.yaml", folder / "data/train.txt")
    return folder


@pytest.mark.parametrize("is_first", [False, True], ids=["read first", "written first"])
@pytest.mark.parametrize(
    "write",
    [lambda out: out.mkdir(exist_ok=True), lambda out: (out / "seed1").mkdir(), lambda out: (out / "1.log").touch()],
    ids=["folder", "subfolder", "file"],
)
def test_other_jobs_may_rewrite_the_files_of_a_shared_output_folder(job, shared, write, is_first):
    job.start(1, f"--out={shared}")
    if is_first:
        write(shared)
    use(f"{shared}/results.json")
    if not is_first:
        write(shared)
    job.edit(shared / "results.json")
    job.restarts()


@pytest.mark.parametrize("name", ["named.yaml", "data/train.txt"])
def test_what_the_command_names_in_that_folder_still_counts(job, shared, name):
    job.start(1, f"--out={shared}", f"--config={shared}/named.yaml", f"--data={shared}/data")
    use(f"{shared}/{name}")
    (shared / "seed1").mkdir()
    job.edit(shared / name)
    job.stops(f"{name} was edited")


def test_a_named_output_below_a_folder_of_data_leaves_that_an_input(job, shared):
    job.start(1, f"--data={shared}", f"--out={shared}/out")
    use(f"{shared}/data/train.txt")
    (shared / "out").mkdir()
    (shared / "out/1.log").touch()
    job.edit(shared / "data/train.txt")
    job.stops("train.txt was edited")


def test_a_named_cache_holds_no_inputs(job, shared):
    reference = shared / ".cache/hub/models--gpt2/refs/main"
    make(reference)
    job.start(1, f"--cache_dir={shared}/.cache/hub")
    use(str(reference))
    job.edit(reference)
    job.restarts()
