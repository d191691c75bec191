"""`zrun --version` shows the commit of zrun's own checkout or of the one it was built from, and never another."""

import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

from zrun.core.commit import find_commit

ROOT = Path(__file__).resolve().parents[2]


def commit_all(folder):
    git = ["git", "-C", folder, "-c", "user.name=t", "-c", "user.email=t@example.com"]
    for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "all"]):
        subprocess.run([*git, *words], check=True)
    return subprocess.check_output([*git, "rev-parse", "HEAD"], text=True)[:8]


def checkout(folder):
    for name in ("pyproject.toml", "README.md", "LICENSE", "runner/build_hook.py", "runner/zrun/core/commit.py"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, folder / name)
    return folder / "runner/zrun/core"


def build(source, target):
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", target], cwd=source, check=True)
    return next((source / "dist").glob("*.whl" if target == "wheel" else "*.tar.gz"))


def test_a_checkout_and_what_is_built_from_it_know_their_commit(tmp_path):
    core = checkout(source := tmp_path / "source")
    commit = commit_all(source)
    assert find_commit(core) == commit
    (tmp_path / "unpacked").mkdir()
    subprocess.run(["tar", "-xf", build(source, "sdist")], cwd=tmp_path / "unpacked", check=True)
    for number, tree in enumerate((source, *(tmp_path / "unpacked").iterdir())):
        with zipfile.ZipFile(build(tree, "wheel")) as wheel:
            wheel.extractall(tmp_path / f"site-{number}")
        assert find_commit(tmp_path / f"site-{number}/zrun/core") == commit
    (source / "README.md").write_text("changed")
    assert find_commit(core) == f"{commit}-dirty"


def test_the_repository_around_an_installation_or_a_copy_is_not_zruns(tmp_path):
    copied, installed = checkout(tmp_path / "vendor"), tmp_path / ".venv/lib/site-packages/zrun/core"
    installed.mkdir(parents=True)
    commit_all(tmp_path)
    assert (find_commit(copied), find_commit(installed)) == ("", "")
