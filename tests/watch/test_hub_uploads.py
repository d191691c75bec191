"""A folder that huggingface_hub uploads holds the user's files, and none of zrun's."""

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.e2e.conftest import make_job
from tests.support.hub import serve_hub

from zrun.core.interpreters import ENTRY
from zrun.core.own_files import find_own_paths, is_own_below

__all__ = ["make_job"]
needs_hub = pytest.mark.skipif(importlib.util.find_spec("huggingface_hub") is None, reason="needs huggingface_hub")

USERS = {
    "model.bin",
    "runs/Jan05_10-00-00_node/events.out.tfevents.1",
    "runs/resnet-2024/token",  # the name has the form of a job's id
    "runs/resnet-2024/spec.json",
    "configs/job.yaml",
    "configs/spec.json",
    "cache-2024/.gitignore",
    "drills/notes.txt",
    "a1/runs/old-1a2b/result",  # the pattern of the run below `a[1]` would match this, if it were not escaped
    "ckpt/.zrun/frozen/weights",  # the checkpoints beside it need this
}
ZRUNS = {
    *(f"runs/train-7f3a91/{name}" for name in (".gitignore", "spec.json", "job.yaml", "token", "preserved/best.pt")),
    *(f"a[1]/runs/old-1a2b/{name}" for name in ("spec.json", "job.yaml", "result")),
    *(f"backup/{name}" for name in ("spec.json", "job.yaml", "journal.db", "token")),
    *(f"ckpt/.zrun/runs/new-7f3a92/{name}" for name in (".gitignore", "token")),
    *(f"runs/split-7f3a93/{name}" for name in (".gitignore", "checkpoints/step-1/weights")),
    *(f"runs/.submitted/{name}" for name in (".gitignore", "1.yaml")),
    *(f"drills/{name}" for name in (".gitignore", "train-20260101-120000/report.json")),
    "runs/.launch-0.lock",
    "out/.zrun-preserved/train-7f3a91/attempt-1/last.pt",
    "out/.zrun-save-0123456789ab/weights",
}
CALLS = {
    "upload_folder": "hub.upload_folder(repo_id=REPO, folder_path='.')",
    "future": "hub.HfApi().upload_folder(repo_id=REPO, folder_path='.', run_as_future=True).result()",
    "scheduler": "hub.CommitScheduler(repo_id=REPO, folder_path='.', every=60).trigger().result()",
    "put": "hub.HfFileSystem().put('./', REPO, recursive=True)",
}


@pytest.fixture
def project(tmp_path):
    top = tmp_path / "project"
    for name in USERS | ZRUNS:
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text("*\n")
    (top / "latest").symlink_to("runs/train-7f3a91")
    return top


@pytest.fixture
def hub(tmp_path):
    with serve_hub(tmp_path / "hub") as server:
        yield server


def run_after_command(hub, project, code):
    """Run Python as a command's background process does, whose command has ended meanwhile."""
    site = str(ENTRY / "site")
    path = os.pathsep.join(filter(None, (site, os.environ.get("PYTHONPATH"))))
    variables = os.environ | hub.variables | {"PYTHONPATH": path, "ZRUN_COMMAND_DIR": str(project / "gone")}
    command = [sys.executable, "-c", f"import huggingface_hub as hub; REPO = 'someone/tiny'\n{code}"]
    done = subprocess.run(command, cwd=project, env=variables, capture_output=True, text=True, check=False)
    assert (done.returncode, "zrun: " in done.stderr) == (0, False), done.stderr
    return done.stdout


def test_only_zruns_files_are_found(project):
    own = list(find_own_paths(project))
    assert {name for name in USERS | ZRUNS if any(map((project / name).is_relative_to, own))} == ZRUNS
    assert {name for name in USERS | ZRUNS if is_own_below(project, project / name)} == ZRUNS


def test_a_folder_within_a_run_is_uploaded_whole(project):
    assert list(find_own_paths(project / "runs/split-7f3a93")) == []
    assert list(find_own_paths(project / "runs/split-7f3a93/checkpoints")) == []


@needs_hub
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_each_kind_of_upload(hub, project, call):
    run_after_command(hub, project, call)
    assert hub.stored == USERS


@needs_hub
def test_the_scripts_own_patterns_still_apply(hub, project):
    hub.stored.update({"runs/train-7f3a91/token", "kept"})
    patterns = "ignore_patterns='*.bin', delete_patterns='runs/*'"
    run_after_command(hub, project, f"hub.upload_folder(repo_id=REPO, folder_path='.', {patterns})")
    assert hub.stored == USERS - {"model.bin"} | {"kept"}


@needs_hub
@pytest.mark.parametrize(
    ("sources", "names"),
    [
        ("'runs'", {"events.out.tfevents.1", "token", "spec.json"}),
        ("'runs/*'", {"events.out.tfevents.1", "token", "spec.json"}),
        ("'runs/split-7f3a93/checkpoints'", {"weights"}),
        ("['model.bin', 'runs/train-7f3a91/preserved/best.pt']", {"model.bin", "best.pt"}),
    ],
)
def test_put_takes_from_a_run_only_what_the_script_names(hub, project, sources, names):
    run_after_command(hub, project, f"hub.HfFileSystem().put({sources}, REPO + '/to/', recursive=True)")
    assert sorted(Path(name).name for name in hub.stored) == sorted(names)


@needs_hub
def test_the_listing_for_a_bucket(hub, project):
    code = "from huggingface_hub._buckets import _list_local_files as ls; print(*(one[0] for one in ls('.')))"
    assert set(run_after_command(hub, project, code).split()) == USERS


@needs_hub
@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        ("--observe", "--standalone", "--nproc-per-node", "2", "upload.py"),
        ("bash", "-c", "torchrun --standalone --no-python true && python upload.py"),
    ],
    ids=["observed-rank", "shell-line"],
)
def test_a_live_job_uploads_its_working_directory(make_job, hub, command):
    job = make_job("upload.py", env=hub.variables)
    (job.folder / "upload.py").write_text(f"import huggingface_hub as hub; REPO = 'someone/tiny'; {CALLS['future']}")
    job.in_background(*command)
    assert job.finish() == 0, job.output()
    assert (job.run_dir / "spec.json").exists()
    assert hub.stored == {"job.yaml", "upload.py", "launch-1.out"}
