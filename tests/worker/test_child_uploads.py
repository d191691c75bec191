"""The programs that a rank starts upload no run directory, and otherwise behave as without zrun."""

import importlib.util
import json
import os
import subprocess
import sys

import pytest
from tests.support.hub import serve_hub
from tests.worker.stage import Stage

from zrun.core.command import injection
from zrun.core.ipc.settings import RankSettings

needs_hub = pytest.mark.skipif(importlib.util.find_spec("huggingface_hub") is None, reason="needs huggingface_hub")

UPLOAD = """
import sys

def upload(name):
    import huggingface_hub
    huggingface_hub.upload_folder(repo_id="someone/tiny", folder_path="project", path_in_repo=name)

if __name__ == "__main__":
    upload(sys.argv[1])
"""
STARTS = {
    "inherited": "subprocess.run([sys.executable, 'upload.py', 'to'], check=True)",
    "own variables": "subprocess.run([sys.executable, 'upload.py', 'to'], env=dict(os.environ), check=True)",
    "shell": "assert os.system(f'{sys.executable} upload.py to') == 0",
    "spawn": "with multiprocessing.get_context('spawn').Pool(1) as pool: pool.apply(upload, ['to'])",
}
PROBE = """
import json, os, subprocess, sys
def upload():
    import huggingface_hub
shell = subprocess.check_output("echo ${PYTHONPATH:-default}", shell=True, text=True)
print(json.dumps([sys.path, sorted(sys.modules), os.environ.get("PYTHONPATH"), shell, getattr(sys, "mark", None)]))
"""


def run_rank(folder, statement, variables=None, **settings):
    stage = Stage(folder, 1, RankSettings(**settings), torch=False, env=dict(variables or {}))
    stage.script(UPLOAD, "upload.py")
    imports = "import multiprocessing, os, subprocess, sys\nfrom upload import upload"
    process = stage.start(stage.script(f"{imports}\nif __name__ == '__main__':\n    {statement}\n"))
    _, errors = process.communicate(timeout=240)
    assert (process.returncode, b"zrun: warning" in errors) == (0, False), errors.decode()


@pytest.fixture
def hub(tmp_path):
    for name in ("model.bin", *(f"runs/train-7f3a91/{name}" for name in ("spec.json", "job.yaml", "token"))):
        (tmp_path / "project" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "project" / name).write_text("content")
    with serve_hub(tmp_path / "hub") as server:
        yield server


@pytest.fixture
def library():
    if injection.upload_library() is None:
        pytest.skip("needs a C compiler and a private cache directory")


@needs_hub
@pytest.mark.parametrize("statement", STARTS.values(), ids=STARTS)
def test_a_child_omits_the_runs(tmp_path, hub, statement):
    run_rank(tmp_path, statement, hub.variables, observe=True)
    assert hub.stored == {"to/model.bin"}


@needs_hub
def test_it_does_so_without_the_library(tmp_path, hub):
    run_rank(tmp_path, STARTS["shell"], hub.variables, disable_hooks=["ld-preload"])
    assert hub.stored == {"to/model.bin"}


@needs_hub
@pytest.mark.usefixtures("library")
def test_it_does_so_if_a_shell_replaces_the_python_path(tmp_path, hub):
    run_rank(tmp_path, "assert os.system(f'PYTHONPATH=src {sys.executable} upload.py to') == 0", hub.variables)
    assert hub.stored == {"to/model.bin"}


@pytest.mark.usefixtures("library")
@pytest.mark.parametrize("path", [None, "own:"])
def test_an_ordinary_child_has_its_own_path_modules_and_sitecustomize(tmp_path, path):
    (tmp_path / "probe.py").write_text(PROBE)
    (tmp_path / "own").mkdir()
    (tmp_path / "own/sitecustomize.py").write_text("import sys; sys.mark = 'own'")
    variables = {"PATH": os.environ["PATH"]} | ({"PYTHONPATH": path} if path else {})
    command = [sys.executable, "probe.py"]
    bare = json.loads(subprocess.check_output(command, cwd=tmp_path, env=variables))

    run_rank(tmp_path, f"subprocess.run({command!r}, env={variables!r}, stdout=open('seen', 'w'), check=True)")
    seen = json.loads((tmp_path / "seen").read_text())
    for modules in (seen[1], bare[1]):
        modules[:] = [name for name in modules if name != "sitecustomize"]
    assert seen == bare


def test_the_script_keeps_its_variables_and_its_errors(tmp_path):
    lines = [
        "before = dict(os.environ)",
        "os.system('true')",
        "subprocess.run(['true'], env=dict(os.environb), check=True)",
        "assert os.environ == before",
        "import unittest",
        "unittest.TestCase().assertRaises(TypeError, subprocess.run, ['true'], env={'A': 1})",
    ]
    run_rank(tmp_path, "; ".join(lines))


@pytest.mark.parametrize("disabled", [[], ["ld-preload"]])
def test_other_commands_get_no_variable_even_after_an_upload(tmp_path, disabled):
    lines = [
        "import pickle",
        "pickle.dumps(os.system)",
        "read = lambda **options: subprocess.check_output('/usr/bin/env', **options)",
        "before, variables, own = read(), dict(os.environ), {}",
        "assert b'zrun-keep-path-' not in before and b'upload-site' not in before",
        "assert read(env={}) == b''",
        "subprocess.run(['/bin/true', 'upload.py'], env=own, check=True)",
        "subprocess.run(['true', 'upload.py'], env=os.environ, check=True)",
        "assert (own, os.environ) == ({}, variables)",
        "os.system(': upload.py')",
        "assert read() == before",
        "os.system(': upload.py')",
        "os.system('env > seen')",
    ]
    run_rank(tmp_path, "; ".join(lines), disable_hooks=disabled)
    assert [name for name in ("zrun-keep-path-", "upload-site") if name in (tmp_path / "seen").read_text()] == []


def test_it_can_be_turned_off(tmp_path):
    run_rank(tmp_path, "os.system('env > seen; : upload.py')", disable_hooks=["child-uploads"])
    assert [name for name in ("zrun-keep-path-", "upload-site") if name in (tmp_path / "seen").read_text()] == []
