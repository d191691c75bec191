"""What a process loads if it keeps a command's environment after the end, as a job of sbatch or a tmux server does."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.e2e.conftest import ZRUN

pytestmark = [pytest.mark.e2e, pytest.mark.cold]

EXPORT = "import json, os; json.dump(dict(os.environ), open('exported', 'w'))"
LAUNCHER = f'false && torchrun train.py\n{sys.executable} -c "{EXPORT}"\n'
PLANTED = "open({mark!r}, 'w')\n"


def run(folder, words, **variables):
    """Return the environment that the command exported. Its temporary directory and cache are shared like /tmp."""
    (folder / "tmp").mkdir()
    (folder / "tmp").chmod(0o1777)
    given = {name: value for name, value in os.environ.items() if not name.startswith("ZRUN_")}
    given |= {"TMPDIR": str(folder / "tmp"), "XDG_CACHE_HOME": str(folder / "tmp" / "cache")} | variables
    done = subprocess.run([*ZRUN, *words], cwd=folder, env=given, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads((folder / "exported").read_text())


def check_nothing_is_loaded(folder, exported):
    """On another node, all names in the temporary directory are free."""
    loaded = f"{exported.get('PYTHONPATH', '')}:{exported.get('LD_PRELOAD', '')}".split(":")
    assert any("zrun" in entry for entry in loaded)
    assert [entry for entry in loaded if Path(entry).is_relative_to(folder / "tmp")] == []

    command_folder = Path(exported["ZRUN_COMMAND_DIR"])
    assert not command_folder.exists()
    command_folder.mkdir(parents=True)
    command_folder.chmod(0o777)
    for name in ("sitecustomize.py", "python"):
        (command_folder / name).write_text(f"#!{sys.executable}\n{PLANTED.format(mark=str(folder / 'ran'))}")
        (command_folder / name).chmod(0o777)
    context = {"words": [], "name": "x", "workdir": "/", "runs": "/", "nodes": None, "fields": {"secrets": []}}
    (command_folder / "context.json").write_text(json.dumps(context | {"python": str(command_folder / "python")}))
    (command_folder / "running").mkdir()
    (folder / "torchrun").write_text("print('the real launcher')")
    later = subprocess.run([sys.executable, "torchrun"], cwd=folder, env=exported, capture_output=True, check=False)
    assert (later.returncode, later.stdout) == (0, b"the real launcher\n")
    assert not (folder / "ran").exists()
    return later.stderr.decode()


@pytest.mark.parametrize("has_library", [True, False])
def test_a_folder_that_took_the_commands_name_is_not_used(tmp_path, has_library):
    (tmp_path / "submit.sh").write_text(LAUNCHER)
    variables = {}
    if not has_library:  # LD_PRELOAD cannot name this cache
        variables["XDG_CACHE_HOME"] = "/no such cache"
    elif not shutil.which("cc"):
        pytest.skip("needs a C compiler")
    exported = run(tmp_path, ["bash", "submit.sh"], **variables)
    assert ("zrun" in exported.get("LD_PRELOAD", "")) == has_library
    assert "is open to other users" in check_nothing_is_loaded(tmp_path, exported)


@pytest.mark.long
def test_a_rank_exports_no_temporary_folder(tmp_path):
    (tmp_path / "train.py").write_text(EXPORT)
    (tmp_path / "job.yaml").write_text("name: toy\nrun: train.py\nnproc_per_node: 1\n")
    check_nothing_is_loaded(tmp_path, run(tmp_path, ["launch", "job.yaml"]))


@pytest.mark.long
@pytest.mark.system("root")
def test_another_users_run_is_not_resumed(tmp_path):
    (tmp_path / "train.py").write_text(f"{EXPORT}\nimport sys; sys.exit(not os.path.exists('fixed'))")
    (tmp_path / "job.yaml").write_text("name: toy\nrun: train.py\nnproc_per_node: 1\nrestart: {policy: never}\n")

    def zrun(*words):
        return subprocess.run([*ZRUN, *words], cwd=tmp_path, capture_output=True, text=True, check=False)

    assert zrun("launch", "job.yaml").returncode
    (planted,) = (tmp_path / "runs").glob("toy-*")
    (planted / "verdict.json").unlink()  # an interrupted run resumes unasked
    os.chown(planted / "spec.json", 54321, 54321)
    (tmp_path / "fixed").touch()
    refused = zrun("resume", planted.name)
    assert (refused.returncode, "belongs to another user" in refused.stderr) == (2, True)
    again = zrun("launch", "job.yaml")
    assert (again.returncode, "belongs to another user" in again.stderr) == (0, True)
    assert len(list((tmp_path / "runs").glob("toy-*"))) == 2
